// @ts-check
// Types pasted text as key presses. A guest's console has no clipboard, and this sandboxed page cannot read the user's.

/** @typedef {EventTarget & { sendKey(keysym: number, code: null, down?: boolean): void, focus(): void }} Client */

const toggle = /** @type {HTMLButtonElement} */ (document.getElementById("paste"));
const panel = /** @type {HTMLElement} */ (document.getElementById("clipboard"));
const text = /** @type {HTMLTextAreaElement} */ (document.getElementById("text"));
const start = /** @type {HTMLButtonElement} */ (document.getElementById("type"));

const SHIFT = 0xffe1;
/** The keysym of any other ASCII character is its code. */
const KEYSYMS = new Map([["\n", 0xff0d], ["\t", 0xff09]]);
const SHIFTED = /[A-Z~!@#$%^&*()_+{}|:"<>?]/;
/** QEMU passes on one press or release every 10 ms, and drops them when its queue is full. */
const MILLISECONDS_PER_KEY = 25;

/** @type {AbortController | undefined} */
let typing;

/**
 * @param {Client} client
 * @param {string} character
 */
async function press(client, character) {
  const isShifted = SHIFTED.test(character);
  if (isShifted) client.sendKey(SHIFT, null, true);
  client.sendKey(KEYSYMS.get(character) ?? character.charCodeAt(0), null);
  if (isShifted) client.sendKey(SHIFT, null, false);
  await new Promise((resolve) => setTimeout(resolve, MILLISECONDS_PER_KEY * (isShifted ? 2 : 1)));
}

/** @param {boolean} isOpen */
function show(isOpen) {
  panel.hidden = !isOpen;
  toggle.setAttribute("aria-expanded", String(isOpen));
  if (isOpen) text.focus();
  else typing?.abort();
}

/**
 * Moves the text from the field to the guest. After a stop, the field holds the rest.
 * @param {Client} client
 * @param {HTMLElement} status
 */
async function type(client, status) {
  text.value = text.value.replace(/^\uFEFF/, "");
  const missing = /[^ -~\n\t]/u.exec(text.value);
  status.textContent = missing ? `Nothing was typed: a US keyboard has no key for “${missing[0]}”.` : "Connected";
  if (missing) return;
  typing = new AbortController();
  [start.textContent, text.readOnly] = ["Stop", true];
  while (text.value && !typing.signal.aborted) {
    await press(client, text.value.charAt(0));
    text.value = text.value.slice(1);
  }
  [start.textContent, text.readOnly, typing] = ["Type", false, undefined];
  if (text.value) return;
  show(false);
  client.focus();
}

/**
 * @param {Client} client
 * @param {HTMLElement} status
 */
export function offerPaste(client, status) {
  toggle.addEventListener("click", () => show(Boolean(panel.hidden)));
  start.addEventListener("click", () => (typing ? typing.abort() : type(client, status)));
  client.addEventListener("connect", () => {
    toggle.disabled = false;
  });
  client.addEventListener("disconnect", () => {
    toggle.disabled = true;
    show(false);
  });
}
