// Forms in the dialog, and menus.

import { selectAll, selection, startJob } from "./batch.js";
import { command } from "./command.js";
import { Failure, find, localizeTimes, on, request, showError, toast } from "./dom.js";
import { refresh, visit } from "./navigate.js";
import { rewind } from "./rewind.js";
import { fillPickers, readPickers } from "./time.js";
import { uploadTo } from "./upload.js";

/** @typedef {import("./batch.js").Job} Job */
/** @typedef {{message: string, redirect: string | null, dialog: string | null, upload: string | null, job: Job | null, rewind: string | null}} Done */

/** What was selected when each form opened. @type {WeakMap<HTMLFormElement, string[]>} */
const selections = new WeakMap();

function dialog() {
  return /** @type {HTMLDialogElement} */ (find("#dialog"));
}

/** @param {HTMLFormElement} form */
function fields(form) {
  const values = new URLSearchParams();
  for (const [name, value] of new FormData(form)) values.append(name, value instanceof File ? value.name : value);
  return values;
}

/**
 * Whether the user has emptied an optional text, which the server then clears too.
 * @param {Element} control
 */
function isCleared(control) {
  const isText = control instanceof HTMLTextAreaElement || (control instanceof HTMLInputElement && control.type === "text");
  return isText && !control.required && control.defaultValue !== "" && control.value === "";
}

/**
 * Gives each word an element, because browsers would otherwise break a line after the hyphens of an option.
 * @param {Element} output
 * @param {string} text
 */
function showWords(output, text) {
  const wrap = (/** @type {string} */ word) => Object.assign(document.createElement("span"), { textContent: word });
  output.replaceChildren(...text.split(/(\s+)/).map((piece) => (piece.trim() ? wrap(piece) : piece)));
}

/**
 * Asks the server for the command, one request at a time, until it matches the fields.
 * @param {HTMLFormElement} form
 * @param {Element} output
 */
async function computeCommand(form, output) {
  if (output.ariaBusy) return;
  output.ariaBusy = "true";
  for (let sent = null; form.isConnected && sent !== String(fields(form)); ) {
    sent = String(fields(form));
    const response = request("PUT", form.getAttribute("action") ?? "", fields(form));
    // Submitting the form reports the same error.
    showWords(output, await response.then((it) => it.json()).catch(() => ""));
  }
  output.ariaBusy = null;
}

/** @param {HTMLFormElement} form */
function showCommand(form) {
  const output = form.querySelector(".command code");
  if (!output) return;
  if ("computed" in form.dataset) return void computeCommand(form, output);
  /** @type {import("./command.js").Values} */
  const values = {};
  for (const [name, value] of Object.entries(JSON.parse(form.dataset.bound ?? "{}"))) values[name] = value ? [value] : [];
  const entered = fields(form);
  for (const control of form.querySelectorAll("[name]:not([type=password])")) {
    const name = control.getAttribute("name") ?? "";
    values[name] = isCleared(control) ? [""] : entered.getAll(name).filter(Boolean);
  }
  for (const choice of form.querySelectorAll("[data-name]:checked")) {
    const field = choice.closest("[name]")?.getAttribute("name") ?? "";
    const [id, name] = [choice.getAttribute("value"), choice.getAttribute("data-name")];
    values[field] = (values[field] ?? []).map((value) => (name && value === id ? name : value));
  }
  showWords(output, command(form.dataset.command ?? "", values));
  find(".command", form).hidden = !output.textContent;
}

/**
 * Updates the fields that depend on others, and then the command.
 * @param {HTMLFormElement} form
 * @param {EventTarget | null} changed
 */
function update(form, changed) {
  const sets = changed instanceof HTMLSelectElement && changed.selectedOptions[0]?.dataset.sets;
  for (const [name, value] of Object.entries(JSON.parse(sets || "{}"))) Object.assign(form.elements.namedItem(name) ?? {}, { value });
  for (const field of form.querySelectorAll("[data-if]")) {
    const conditions = Object.entries(JSON.parse(field.getAttribute("data-if") ?? "{}"));
    const isHidden = conditions.some(([name, wanted]) => (fields(form).get(name) ?? "") !== wanted);
    field.toggleAttribute("hidden", isHidden);
    for (const control of field.querySelectorAll("[name]")) control.toggleAttribute("disabled", isHidden);
  }
  if (changed) readPickers(form);
  showCommand(form);
}

/** @param {HTMLElement} button */
async function submitImmediately(button) {
  button.toggleAttribute("disabled", true);
  try {
    /** @type {Done} */
    const done = await (await request("POST", button.dataset.form ?? "", new URLSearchParams())).json();
    toast(done.message);
    await (done.redirect ? visit(done.redirect) : refresh());
  } finally {
    button.toggleAttribute("disabled", false);
  }
}

/** @param {HTMLElement} button */
async function open(button) {
  const selected = button.closest(".selection") ? selection() : [];
  const subject = selected.length === 1 ? `&item=${encodeURIComponent(selected[0] ?? "")}` : `&count=${selected.length}`;
  const url = button.dataset.form + (selected.length > 0 ? subject : "");
  try {
    dialog().innerHTML = await (await request("GET", url)).text();
  } catch (error) {
    if (error instanceof Failure && error.status === 401) return refresh();
    throw error;
  }
  const form = /** @type {HTMLFormElement} */ (find("form", dialog()));
  form.setAttribute("action", url);
  selections.set(form, selected);
  localizeTimes(form);
  fillPickers(form);
  update(form, null);
  dialog().showModal();
  // Without fields, the first control would be the command's copy button.
  if (!form.querySelector(".field, [autofocus]")) find("footer > :last-child", form).focus();
}

/** @param {HTMLFormElement} form */
async function submit(form) {
  const button = /** @type {HTMLButtonElement} */ (find(".primary", form));
  const file = [...new FormData(form).values()].find((value) => value instanceof File);
  button.disabled = true;
  /** @type {Done} */
  let done;
  try {
    done = await (await request("POST", form.getAttribute("action") ?? "", fields(form))).json();
  } catch (error) {
    button.disabled = false;
    return showError(error, find(".problem", form));
  }
  if (done.upload && file) uploadTo(done.upload, file);
  if (done.job) startJob(done.message, done.job, selections.get(form) ?? []);
  if (done.rewind) void rewind(done.message, done.rewind);
  if (done.dialog) {
    dialog().innerHTML = done.dialog;
    if (!dialog().open) dialog().showModal();
    find("[autofocus]", dialog()).focus();
  } else if (!done.upload && !done.job && !done.rewind) {
    toast(done.message);
  }
  selectAll(false);
  // The page changes first, so that the dialog does not close onto stale content.
  await (done.redirect ? visit(done.redirect) : refresh());
  if (!done.dialog && form.isConnected) dialog().close();
}

/**
 * Suggests an image's name and format from its file.
 * @param {HTMLInputElement} input
 */
async function describeFile(input) {
  const [file, form] = [input.files?.[0], input.form];
  const [name, format] = [form?.elements.namedItem("name"), form?.elements.namedItem("disk_format")];
  if (!file || !form || !(name instanceof HTMLInputElement) || !(format instanceof HTMLSelectElement)) return;
  name.value ||= file.name.replace(/\.\w+$/, "");
  const extension = file.name.split(".").pop()?.toLowerCase() ?? "";
  const isQcow2 = (await file.slice(0, 3).text()) === "QFI";
  const isKnown = extension !== "qcow2" && [...format.options].some((option) => option.value === extension);
  format.value = isQcow2 ? "qcow2" : isKnown ? extension : "raw";
  showCommand(form);
}

/** @param {HTMLElement} button */
function openMenu(button) {
  const menu = /** @type {HTMLElement} */ (button.nextElementSibling);
  menu.showPopover();
  const [anchor, size] = [button.getBoundingClientRect(), menu.getBoundingClientRect()];
  menu.style.left = `${Math.max(8, anchor.right - size.width)}px`;
  menu.style.top = `${Math.max(8, Math.min(anchor.bottom + 4, innerHeight - size.height - 8))}px`;
  find(".item", menu).focus();
}

export function startDialogs() {
  on("click", ".menu .item", (item) => item.parentElement?.hidePopover());
  on("click", "[data-menu]", openMenu);
  on("keydown", ".menu .item", (item, event) => {
    const neighbour = { ArrowDown: item.nextElementSibling, ArrowUp: item.previousElementSibling }[event.key];
    if (neighbour !== undefined) event.preventDefault();
    if (neighbour instanceof HTMLElement) neighbour.focus();
  });
  on("click", "[data-form]", (button) => ("immediate" in button.dataset ? submitImmediately(button) : open(button)));
  on("click", "[data-close]", () => dialog().close());
  on("input", "dialog form", (form, event) => update(/** @type {HTMLFormElement} */ (form), event.target));
  on("change", "dialog [type=file]", (input) => describeFile(/** @type {HTMLInputElement} */ (input)));
  on("submit", "dialog form", (form, event) => {
    event.preventDefault();
    return submit(/** @type {HTMLFormElement} */ (form));
  });
  // A closed dialog must not keep a secret in the page.
  dialog().addEventListener("close", () => dialog().open || dialog().replaceChildren());
}
