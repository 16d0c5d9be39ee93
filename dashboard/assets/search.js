// Ctrl+K: finds a resource or a page.

import { find, instantiate, on, request, scoped, showError } from "./dom.js";

let pending = Promise.resolve();

/**
 * Makes one request at a time, and skips texts that were typed meanwhile.
 * @param {HTMLElement} finder
 */
function search(finder) {
  pending = pending.then(async () => {
    const [text, results] = [/** @type {HTMLInputElement} */ (find("input", finder)).value, find(".body", finder)];
    if (text === finder.dataset.shown) return;
    finder.dataset.shown = text;
    try {
      results.innerHTML = await (await request("GET", scoped(`/search?${new URLSearchParams({ q: text })}`))).text();
    } catch (error) {
      showError(error, results);
    }
  });
}

export function startSearch() {
  const dialog = /** @type {HTMLDialogElement} */ (find("#dialog"));
  const open = () => {
    if (dialog.open) return;
    dialog.replaceChildren(instantiate("finder"));
    dialog.showModal();
    search(find(".finder"));
  };
  on("click", "[data-find]", open);
  on("keydown", "body", (_, event) => {
    if (!(event.ctrlKey || event.metaKey) || event.shiftKey || (event.key !== "k" && event.code !== "KeyK")) return;
    event.preventDefault();
    open();
  });
  on("input", ".finder", search);
  on("click", ".finder a", () => dialog.close());
  on("keydown", ".finder", async (finder, event) => {
    const controls = /** @type {HTMLElement[]} */ ([...finder.querySelectorAll("input, a")]);
    const [at, step] = [controls.findIndex((it) => it === event.target), { ArrowDown: 1, ArrowUp: -1 }[event.key]];
    if (step) {
      event.preventDefault();
      controls[at + step]?.focus();
    } else if (event.key === "Enter" && at === 0 && !event.isComposing) {
      await pending;
      finder.querySelector("a")?.click();
    }
  });
}
