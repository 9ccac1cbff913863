// Dialogs, and the buttons that open them. A dialog stays open with the reason if its action fails.

import { html, useEffect, useRef, useState } from "./vendor/views.js";
import { reason } from "./format.js";
import { refresh } from "./polling.js";

/** @typedef {import("./format.js").Row} Row */
/** @typedef {import("./vendor/views.js").View} View */
/** `run` gets the text of the last [`Doubt`] if the user has confirmed it. @typedef {{title: string, verb: string, danger?: boolean, run: (values: Row, confirmed: string) => Promise<unknown>, children?: View}} Action */

/** An action throws this to ask again. The dialog shows it, until a field changes. */
class Doubt extends Error {}

/** @type {(props: Action & {close: () => void}) => View} */
function Dialog({ title, verb, danger, run, children, close }) {
  const dialog = useRef(/** @type {HTMLDialogElement | null} */ (null));
  const [state, set] = useState({ isBusy: false, error: "", doubt: "" });
  useEffect(() => dialog.current?.showModal(), []);
  /** @type {(event: SubmitEvent & {target: HTMLFormElement}) => Promise<void>} */
  async function submit(event) {
    event.preventDefault();
    set({ ...state, isBusy: true, error: "" });
    try {
      await run(Object.fromEntries(new FormData(event.target)), state.doubt);
      dialog.current?.close();
      refresh();
    } catch (error) {
      set({ isBusy: false, error: "", doubt: "", [error instanceof Doubt ? "doubt" : "error"]: reason(error) });
    }
  }
  // Cancel comes first, so that it has the focus in a dialog without fields.
  return html`<dialog ref=${dialog} aria-label=${title} onClose=${close}><form class="fields" onSubmit=${submit} onInput=${() => set({ ...state, doubt: "" })}>
    <h2>${title}</h2>
    ${children}
    ${(state.error || state.doubt) && html`<p class="critical" role="alert">${state.error || state.doubt}</p>`}
    <div class="row">
      <button type="button" class="end" onClick=${() => dialog.current?.close()}>Cancel</button>
      <button class=${danger || state.doubt ? "main danger" : "main"} disabled=${state.isBusy}>${state.doubt ? `${verb} anyway` : verb}</button>
    </div>
  </form></dialog>`;
}

/** A button with its dialog. What that says and does is fixed when it opens. @type {(props: Action & {label?: string}) => View} */
export function Ask(props) {
  const [open, set] = useState(/** @type {Action | null} */ (null));
  return html`<button type="button" class=${props.danger ? "danger" : undefined} onClick=${() => set(props)}>${props.label ?? props.verb}</button>
    ${open && html`<${Dialog} ...${open} close=${() => set(null)} />`}`;
}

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
 * If `lossOf` names a loss, the user is asked again.
 * @type {(props: {label: string, title: string, config: Row, latest?: () => Promise<Row>, settings: Setting[], note?: string, lossOf?: (config: Row) => Promise<string>, save: (config: Row) => Promise<unknown>}) => View}
 */
export function Editor({ label, title, config, latest, settings, note, lossOf, save }) {
  const isNew = !latest;
  const shown = settings.filter(setting => isNew || !setting.isFixed);
  /** @type {(setting: Setting) => string} */
  const textOf = ({ get, key }) => String((get ? get(config) : config[key]) ?? "");
  /** @type {Action["run"]} */
  async function run(values, confirmed) {
    const edited = JSON.parse(values.json);
    for (const setting of shown.filter(one => values[one.key] !== textOf(one))) {
      const text = values[setting.key].trim();
      if (setting.set) setting.set(edited, text);
      else edited[setting.key] = text;
    }
    const next = latest ? merged(config, edited, await latest()) : edited;
    const loss = confirmed ? "" : await lossOf?.(next);
    if (loss) throw new Doubt(loss);
    return save(next);
  }
  return html`<${Ask} label=${label} title=${title} verb=${isNew ? "Create" : "Save"} run=${run}>
    ${shown.map(one => html`<${Field} label=${one.label} name=${one.key} value=${textOf(one)} options=${one.options} />`)}
    <details><summary>All settings</summary><${Field} label="JSON" name="json" rows=${14} value=${JSON.stringify(config, null, 2)} /></details>
    ${note && html`<p class="warning">${note}</p>`}
  <//>`;
}
