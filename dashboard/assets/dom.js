// Helpers that the other scripts share.

/**
 * Finds an element that the templates guarantee.
 * @param {string} selector
 * @param {ParentNode} [root]
 */
export function find(selector, root = document) {
  const element = root.querySelector(selector);
  if (!(element instanceof HTMLElement)) throw new Error(`the page has no ${selector}`);
  return element;
}

/**
 * Handles an event on any element that matches the selector, now or later.
 * @template {keyof DocumentEventMap} K
 * @param {K} type
 * @param {string} selector
 * @param {(element: HTMLElement, event: DocumentEventMap[K]) => unknown} handle
 */
export function on(type, selector, handle) {
  document.addEventListener(type, async (event) => {
    const element = event.target instanceof Element && event.target.closest(selector);
    if (!element) return;
    try {
      await handle(/** @type {HTMLElement} */ (element), event);
    } catch (error) {
      showError(error, toast("", 10_000));
    }
  });
}

/** @param {string} id The id of a `<template>`. */
export function instantiate(id) {
  const template = /** @type {HTMLTemplateElement} */ (find(`#${id}`));
  return /** @type {HTMLElement} */ (find("*", template.content).cloneNode(true));
}

/** @param {string} message */
export function toast(message, milliseconds = 4000) {
  const element = instantiate("toast");
  find("span", element).textContent = message;
  find("#toasts").append(element);
  setTimeout(() => element.remove(), milliseconds);
  return element;
}

/** An error response. Status 0 means that there was no response. */
export class Failure extends Error {
  /**
   * @param {number} status
   * @param {string | null} type The response's Content-Type.
   * @param {string} body
   */
  constructor(status, type, body) {
    super(body || find("#toasts").dataset.offline);
    this.status = status;
    // The dashboard renders its errors as an alert. Anything else, such as a reverse proxy's page, is shown as text.
    this.isAlert = Boolean(type?.startsWith("text/html")) && body.startsWith('<div class="notice');
  }
}

/**
 * @param {unknown} error
 * @param {HTMLElement} place
 */
export function showError(error, place) {
  if (error instanceof Failure && error.isAlert) {
    place.innerHTML = error.message;
    return;
  }
  const notice = Object.assign(document.createElement("div"), { className: "notice bad", role: "alert" });
  notice.textContent = (error instanceof Error ? error.message : String(error)).slice(0, 300);
  place.replaceChildren(notice);
}

/**
 * Adds this tab's project to a path.
 * @param {string} path
 */
export function scoped(path) {
  return find("#shell").dataset.root + path;
}

/** @param {unknown} value */
export function json(value) {
  return new Blob([JSON.stringify(value)], { type: "application/json" });
}

/** @param {number} milliseconds */
export function delay(milliseconds) {
  return new Promise((resolve) => setTimeout(resolve, milliseconds));
}

export function csrfToken() {
  return find("#shell").dataset.csrf ?? "";
}

/**
 * Makes a request in this session, and throws a Failure unless it succeeds.
 * @param {string} method
 * @param {string} url
 * @param {URLSearchParams | Blob} [body]
 * @param {{signal?: AbortSignal, headers?: Record<string, string>}} [options]
 */
export async function request(method, url, body, { signal, headers } = {}) {
  const response = await fetch(url, { method, body, signal, headers: { ...headers, "x-csrf-token": csrfToken() } }).catch(() => {
    throw new Failure(0, null, "");
  });
  if (!response.ok) throw new Failure(response.status, response.headers.get("content-type"), await response.text());
  return response;
}

/** 128 random bits in hex. `crypto.randomUUID` is missing on plain HTTP. */
export function randomId() {
  return Array.from(crypto.getRandomValues(new Uint8Array(16)), (byte) => byte.toString(16).padStart(2, "0")).join("");
}

/**
 * Shows times in the user's time zone.
 * @param {ParentNode} root
 */
export function localizeTimes(root) {
  const format = new Intl.DateTimeFormat(document.documentElement.lang, { dateStyle: "medium", timeStyle: "short" });
  for (const time of root.querySelectorAll("time")) {
    const date = new Date(time.dateTime);
    if (!Number.isNaN(date.getTime())) time.textContent = format.format(date);
  }
}

/** @param {string} text */
export async function copy(text) {
  if (navigator.clipboard) return navigator.clipboard.writeText(text);
  // Plain HTTP has no clipboard API, except on localhost.
  const fill = (/** @type {ClipboardEvent} */ event) => {
    event.clipboardData?.setData("text/plain", text);
    event.preventDefault();
  };
  document.addEventListener("copy", fill, { once: true });
  document.execCommand("copy");
}
