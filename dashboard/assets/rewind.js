// Point-in-time restore: a dry run, the user's confirmation, and then the changes.

import { find, instantiate, json, request, toast } from "./dom.js";
import { refresh } from "./navigate.js";
import { Card, message } from "./progress.js";
import { exactTime } from "./time.js";

/** @typedef {{key: string, action: "restore" | "delete" | "skip", reason?: string}} Change */
/** @typedef {{changes: Change[], marker: string | null, started: number, versions_expire: boolean}} Outcome */

/** For each action. */
const MAX_LISTED = 200;

/**
 * @param {string} url
 * @param {Card} card
 * @param {{dry_run: boolean, started?: number, marker?: string}} step
 */
async function* steps(url, { signal }, step) {
  for (;;) {
    /** @type {Outcome} */
    const outcome = await (await request("POST", url, json(step), { signal })).json();
    yield outcome;
    if (outcome.marker === null) return;
    Object.assign(step, { marker: outcome.marker, started: outcome.started });
  }
}

/**
 * Shows what would change, and waits until the user confirms or cancels.
 * @param {string} url
 * @param {Card} card
 */
async function review(url, card) {
  const [plan, counts] = [instantiate("rewind"), { restore: 0, delete: 0, skip: 0 }];
  let started = 0;
  const heading = find("[data-text]", plan);
  const time = exactTime(new URL(url, location.href).searchParams.get("to") ?? "");
  heading.textContent = (heading.dataset.text ?? "").replace("{}", time);
  card.element.append(plan);
  try {
    for await (const outcome of steps(url, card, { dry_run: true })) {
      started = outcome.started;
      find(".notice", plan).hidden = !outcome.versions_expire;
      for (const { key, action, reason } of outcome.changes) {
        const [group, count] = [find(`[data-action=${action}]`, plan), ++counts[action]];
        find("b", group).textContent = count.toLocaleString();
        const textContent = count > MAX_LISTED ? "…" : reason ? `${key} · ${reason}` : key;
        if (count <= MAX_LISTED + 1) find("ul", group).append(Object.assign(document.createElement("li"), { textContent }));
      }
    }
    card.element.classList.add("waiting");
    find("button", plan).removeAttribute("disabled");
    await new Promise((resolve) => (find("button", plan).onclick = card.signal.onabort = resolve));
    return { started, total: counts.restore + counts.delete };
  } finally {
    card.element.classList.remove("waiting");
    plan.remove();
  }
}

/**
 * @param {string} label
 * @param {string} url
 */
export async function rewind(label, url, card = new Card(label)) {
  let done = 0;
  try {
    const { started, total } = await review(url, card);
    if (card.signal.aborted) return;
    // With the dry run's start, the server skips what has changed since the user saw the list.
    for await (const { changes } of steps(url, card, { dry_run: false, started })) {
      for (const { key, reason } of changes) {
        if (reason) card.fail(key, new Error(reason));
        else done++;
      }
      card.show(done, total, `${done.toLocaleString()} / ${total.toLocaleString()}`);
    }
  } catch (error) {
    card.fail("", error);
  }
  await refresh();
  const { aborted } = card.signal;
  if (card.failures === 0 || aborted) toast(`${label} · ${message(aborted ? "cancelled" : "finished", done)}`, 8000);
  card.end(() => rewind(label, url, card));
}
