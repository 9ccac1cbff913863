// Dialogs, and the buttons that open them. A dialog stays open with the reason if its action fails.

import { html, useEffect, useRef, useState } from "./vendor/views.js";
import { reason } from "./format.js";
import { refresh } from "./polling.js";

/** @typedef {import("./format.js").Row} Row */
/** @typedef {import("./vendor/views.js").View} View */
/** @typedef {{title: string, verb: string, danger?: boolean, run: (values: Row) => Promise<unknown>, children?: View}} Action */

/** @type {(props: Action & {close: () => void}) => View} */
function Dialog({ title, verb, danger, run, children, close }) {
  const dialog = useRef(/** @type {HTMLDialogElement | null} */ (null));
  const [state, set] = useState({ isBusy: false, error: "" });
  useEffect(() => dialog.current?.showModal(), []);
  /** @type {(event: SubmitEvent & {target: HTMLFormElement}) => Promise<void>} */
  async function submit(event) {
    event.preventDefault();
    set({ isBusy: true, error: "" });
    try {
      await run(Object.fromEntries(new FormData(event.target)));
      dialog.current?.close();
      refresh();
    } catch (error) {
      set({ isBusy: false, error: reason(error) });
    }
  }
  // Cancel comes first, so that it has the focus in a dialog without fields.
  return html`<dialog ref=${dialog} aria-label=${title} onClose=${close}><form class="fields" onSubmit=${submit}>
    <h2>${title}</h2>
    ${children}
    ${state.error && html`<p class="critical" role="alert">${state.error}</p>`}
    <div class="row">
      <button type="button" class="end" onClick=${() => dialog.current?.close()}>Cancel</button>
      <button class=${danger ? "main danger" : "main"} disabled=${state.isBusy}>${verb}</button>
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

/** A number, where an empty field is no limit. `unit` is in the units of the configuration. @type {(label: string, key: string, unit?: number) => Setting} */
export const amount = (label, key, unit = 1) => ({
  label, key, type: "number", min: 0, step: "any",
  get: config => config[key] > 0 ? config[key] / unit : "",
  set: (config, text) => config[key] = Math.round(Number(text) * unit),
});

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
 * @type {(props: {label: string, title: string, config: Row, latest?: () => Promise<Row>, settings: Setting[], note?: string, save: (config: Row) => Promise<unknown>}) => View}
 */
export function Editor({ label, title, config, latest, settings, note, save }) {
  const isNew = !latest;
  const shown = settings.filter(setting => isNew || !setting.isFixed);
  /** @type {(setting: Setting) => string} */
  const textOf = ({ get, key }) => String((get ? get(config) : config[key]) ?? "");
  /** @type {(values: Row) => Promise<unknown>} */
  async function run(values) {
    const edited = JSON.parse(values.json);
    for (const setting of shown.filter(one => values[one.key] !== textOf(one))) {
      const text = values[setting.key].trim();
      if (setting.set) setting.set(edited, text);
      else edited[setting.key] = text;
    }
    return save(latest ? merged(config, edited, await latest()) : edited);
  }
  return html`<${Ask} label=${label} title=${title} verb=${isNew ? "Create" : "Save"} run=${run}>
    ${shown.map(one => html`<${Field} label=${one.label} name=${one.key} value=${textOf(one)} options=${one.options} type=${one.type} min=${one.min} step=${one.step} />`)}
    <details><summary>All settings</summary><${Field} label="JSON" name="json" rows=${14} value=${JSON.stringify(config, null, 2)} /></details>
    ${note && html`<p class="warning">${note}</p>`}
  <//>`;
}
