// The card that shows one long operation: its progress, what has failed, and buttons to cancel and retry.

import { find, instantiate, showError } from "./dom.js";

const MAX_LISTED_FAILURES = 1000;

/**
 * One of the page's translated messages.
 * @param {string} name
 * @param {string | number} value
 */
export function message(name, value) {
  return (find("#uploads").dataset[name] ?? "").replace("{}", () => value.toLocaleString());
}

/** Whether an operation is under way, and not waiting for the user. */
export function isWorking() {
  return document.querySelector(".upload:not(.waiting)") !== null;
}

export class Card {
  element = instantiate("upload");
  #cancel = new AbortController();
  signal = this.#cancel.signal;
  failures = 0;

  /** @param {string} label */
  constructor(label) {
    find(".label", this.element).textContent = label;
    find(".icon-button", this.element).onclick = () => {
      this.#cancel.abort();
      this.element.remove();
    };
    find("#uploads").append(this.element);
  }

  /**
   * @param {number} done
   * @param {number} total
   * @param {string} [text]
   */
  show(done, total, text = "") {
    const share = Math.min(1, done / (total || 1));
    find("progress", this.element).setAttribute("value", String(share));
    find(".value", this.element).textContent = `${text && `${text} · `}${Math.floor(100 * share)}%`;
  }

  /**
   * @param {string} name
   * @param {unknown} error
   */
  fail(name, error) {
    find(".problem", this.element).hidden = false;
    find(".problem b", this.element).textContent = message("failed", ++this.failures);
    if (this.failures > MAX_LISTED_FAILURES) return;
    const entry = document.createElement("li");
    showError(error, entry);
    find(".notice", entry).removeAttribute("role");
    entry.prepend(name);
    find("ul", this.element).append(entry);
  }

  /**
   * Removes the card, unless something has failed.
   * @param {() => unknown} retry
   */
  end(retry) {
    if (this.failures === 0) return this.element.remove();
    const button = find("[data-retry]", this.element);
    this.element.classList.add("waiting");
    button.hidden = false;
    button.onclick = () => {
      this.failures = 0;
      this.element.classList.remove("waiting");
      find("ul", this.element).replaceChildren();
      button.hidden = find(".problem", this.element).hidden = true;
      retry();
    };
  }
}
