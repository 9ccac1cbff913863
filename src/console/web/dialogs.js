// Dialogs, and the buttons that open them. A dialog stays open with the reason if its action fails.

import { html, useEffect, useRef, useState } from "./vendor/views.js";
import { reason } from "./format.js";
import { refresh } from "./polling.js";

/** @typedef {import("./format.js").Row} Row */
/** @typedef {import("./vendor/views.js").View} View */
/** An action that takes long says how far it is. From then on, the user can stop it. @typedef {{signal: AbortSignal, report: (share: number, text: string) => void}} Work */
/**
 * `run` gets the last [`Doubt`] if the user has confirmed it. A dialog without `run`
 * only shows something. With `atOnce`, it runs as soon as it opens.
 * @typedef {{title: string, verb?: string, danger?: boolean, wide?: boolean, atOnce?: boolean, run?: (values: Row, confirmed: Doubt | null, work: Work) => Promise<unknown>, children?: View}} Action
 */

/** An action throws this to ask again. The dialog shows it, until a field changes. */
export class Doubt extends Error {}

/** An action returns this to keep its dialog open, with another action in it. */
export class NextStep {
  /** @param {Action} action */
  constructor(action) {
    this.action = action;
  }
}

const DRAW_EVERY_MS = 250;
const IDLE = { isBusy: false, error: "", doubt: /** @type {Doubt | null} */ (null), progress: /** @type {{share: number, text: string} | null} */ (null) };

/** @type {(props: Action & {close: () => void}) => View} */
function Dialog({ close, ...first }) {
  const dialog = useRef(/** @type {HTMLDialogElement | null} */ (null));
  const running = useRef(/** @type {AbortController | null} */ (null));
  const [{ title, verb, danger, wide, run, children }, show] = useState(/** @type {Action} */ (first));
  const [{ isBusy, error, doubt, progress }, set] = useState(IDLE);
  const stop = () => running.current?.abort(new Error("Stopped."));
  useEffect(() => {
    dialog.current?.showModal();
    if (first.atOnce) dialog.current?.querySelector("form")?.requestSubmit();
    return () => {
      stop();
      refresh();
    };
  }, []);
  // A page that is closed cannot clean up after its work, so the browser asks first.
  useEffect(() => {
    if (!progress) return;
    const ask = (/** @type {Event} */ event) => event.preventDefault();
    addEventListener("beforeunload", ask);
    return () => removeEventListener("beforeunload", ask);
  }, [Boolean(progress)]);
  /** @type {(event: SubmitEvent & {target: HTMLFormElement}) => Promise<void>} */
  async function submit(event) {
    event.preventDefault();
    if (!run) return;
    set({ ...IDLE, isBusy: true, doubt });
    const { signal } = running.current = new AbortController();
    let drawnAt = -Infinity;
    /** @type {Work["report"]} */
    function report(share, text) {
      if (performance.now() - drawnAt < DRAW_EVERY_MS) return;
      drawnAt = performance.now();
      set({ ...IDLE, isBusy: true, progress: { share, text } });
    }
    try {
      const next = await run(Object.fromEntries(new FormData(event.target)), doubt, { signal, report });
      if (next instanceof NextStep) {
        show(next.action);
        set(IDLE);
        dialog.current?.focus();
        refresh();
      } else dialog.current?.close();
    } catch (error) {
      set(error instanceof Doubt ? { ...IDLE, doubt: error } : { ...IDLE, error: reason(error) });
    }
  }
  /** Work that is stopped keeps its dialog, which says what has become of it. @type {(event: Event) => void} */
  function cancel(event) {
    // A field for a file has an event of this name too.
    if (event.type === "cancel" && event.target !== dialog.current) return;
    event.preventDefault();
    if (progress) stop();
    else dialog.current?.close();
  }
  // Cancel comes first, so that it has the focus in a dialog without fields.
  return html`<dialog ref=${dialog} class=${wide ? "wide" : undefined} aria-label=${title} onClose=${close} onCancel=${cancel}>
    <form class="fields" onSubmit=${submit} onInput=${() => set(last => ({ ...last, doubt: null }))}>
      <h2>${title}</h2>
      ${children}
      ${progress && html`<label>${progress.text}<progress value=${progress.share}></progress></label>`}
      ${(error || doubt) && html`<p class="critical" role="alert">${error || reason(doubt)}</p>`}
      <div class="row">
        <button type="button" class="end" onClick=${cancel}>${progress ? "Stop" : run ? "Cancel" : "Close"}</button>
        ${run && html`<button class=${danger || doubt ? "main danger" : "main"} disabled=${isBusy}>${doubt ? `${verb} anyway` : verb}</button>`}
      </div>
    </form>
  </dialog>`;
}

/** A button with its dialog. What that says and does is fixed when it opens. @type {(props: Action & {label?: string}) => View} */
export function Ask(props) {
  const [open, set] = useState(/** @type {Action | null} */ (null));
  return html`<button type="button" class=${props.danger ? "danger" : undefined} onClick=${() => set(props)}>${props.label ?? props.verb}</button>
    ${open && html`<${Dialog} ...${open} close=${() => set(null)} />`}`;
}

/** A form that passes the texts of its fields to `run`. @type {(props: {run: (values: Record<string, string>) => unknown} & Row) => View} */
export const Form = ({ run, ...rest }) => html`<form ...${rest} onSubmit=${(/** @type {SubmitEvent & {target: HTMLFormElement}} */ event) => {
  event.preventDefault();
  run(/** @type {Record<string, string>} */ (Object.fromEntries(new FormData(event.target, event.submitter))));
}} />`;

/** One field of a form. @type {(props: {label: string, name: string, value?: unknown, options?: string[], rows?: number} & Row) => View} */
export function Field({ label, value = "", options, rows, ...rest }) {
  if (options) {
    return html`<label>${label}<select ...${rest}>
      ${options.map(option => html`<option selected=${option === value}>${option}</option>`)}
    </select></label>`;
  }
  const own = { spellcheck: false, autocomplete: "off", defaultValue: value, ...rest };
  return html`<label>${label}${rows ? html`<textarea rows=${rows} ...${own} />` : html`<input ...${own} />`}</label>`;
}

/**
 * A part of a configuration. `get` and `set` stand between it and the text of its field.
 * @typedef {{label: string, key: string, options?: string[], isFixed?: boolean, get?: (config: Row) => unknown, set?: (config: Row, text: string) => void} & Row} Setting
 */

/** `latest` with the changes from `before` to `edited`. @type {(before: any, edited: any, latest: any) => any} */
function merged(before, edited, latest) {
  if (JSON.stringify(before) === JSON.stringify(edited)) return latest;
  if (![edited, latest].every(one => one?.constructor === Object)) return edited;
  const keys = Object.keys({ ...before, ...edited });
  return { ...latest, ...Object.fromEntries(keys.map(key => [key, merged(before?.[key], edited[key], latest[key])])) };
}

/**
 * Creates or edits a configuration: the usual settings in fields, and all of it as JSON. A field
 * that was changed comes before the JSON. Only the changes are saved, onto what `latest` loads.
 * @type {(props: {label: string, title: string, config: Row, latest?: () => Promise<Row>, settings: Setting[], note?: string, save: (config: Row, confirmed: Doubt | null) => Promise<unknown>}) => View}
 */
export function Editor({ label, title, config, latest, settings, note, save }) {
  const isNew = !latest;
  const shown = settings.filter(setting => isNew || !setting.isFixed);
  /** @type {(setting: Setting) => string} */
  const textOf = ({ get, key }) => String((get ? get(config) : config[key]) ?? "");
  /** @type {(values: Row, confirmed: Doubt | null) => Promise<unknown>} */
  async function run(values, confirmed) {
    const edited = JSON.parse(values.json);
    for (const setting of shown.filter(one => values[one.key] !== textOf(one))) {
      const text = values[setting.key].trim();
      if (setting.set) setting.set(edited, text);
      else edited[setting.key] = text;
    }
    return save(latest ? merged(config, edited, await latest()) : edited, confirmed);
  }
  return html`<${Ask} label=${label} title=${title} verb=${isNew ? "Create" : "Save"} run=${run}>
    ${shown.map(one => html`<${Field} label=${one.label} name=${one.key} value=${textOf(one)} options=${one.options} placeholder=${one.placeholder} />`)}
    <details><summary>All settings</summary><${Field} label="JSON" name="json" rows=${14} value=${JSON.stringify(config, null, 2)} /></details>
    ${note && html`<p class="warning">${note}</p>`}
  <//>`;
}
