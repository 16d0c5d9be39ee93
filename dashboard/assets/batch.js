// The selection in a list of objects, and operations on many objects.

import { Failure, delay, find, json, on, request, toast } from "./dom.js";
import { refresh } from "./navigate.js";
import { Card, message } from "./progress.js";

/** @typedef {{url: string, operation: string | object, item: string | null, then: string | null}} Job */
/** @typedef {{item: string, marker: string, copy_etag?: string}} Position An object or folder, and where in it to continue. */
/** @typedef {{count: number, failures: {key: string, alert: string, copy_etag?: string}[], marker: string | null}} Outcome */

/** How long a step may continue after a cancellation. Breaking off a move would leave objects under both names. */
const GRACE_MILLISECONDS = 15_000;

/** @param {string} selector */
function boxes(selector) {
  return /** @type {HTMLInputElement[]} */ ([...document.querySelectorAll(selector)]);
}

export function selection() {
  return boxes("[data-key]:checked").map((box) => decodeURIComponent(box.dataset.key ?? ""));
}

function showSelection() {
  const [all] = boxes("[data-select-all]");
  if (!all) return;
  const [count, status] = [selection().length, find(".selection b")];
  all.checked = count === boxes("[data-key]").length;
  all.indeterminate = count > 0 && !all.checked;
  status.textContent = (status.dataset.text ?? "").replace("{}", String(count));
  find(".selection").hidden = count === 0;
}

/** @param {boolean} isChecked */
export function selectAll(isChecked) {
  for (const box of boxes("[data-key]")) box.checked = isChecked;
  showSelection();
}

/**
 * Requests one step after another, and advances `position`.
 * @param {Job} job
 * @param {Position} position
 * @param {AbortSignal} signal
 * @param {boolean} isDryRun
 */
async function* steps({ url, operation }, position, signal, isDryRun) {
  const cutOff = new AbortController();
  signal.onabort = () => setTimeout(() => cutOff.abort(), GRACE_MILLISECONDS);
  for (;;) {
    signal.throwIfAborted();
    const response = await request("POST", url, json({ operation, ...position, is_dry_run: isDryRun }), cutOff);
    /** @type {Outcome} */
    const outcome = await response.json();
    yield outcome;
    if (outcome.marker === null) return;
    position.marker = outcome.marker;
  }
}

/**
 * @param {Job} job
 * @param {Position[]} positions
 * @param {Card} card
 */
async function run(job, positions, card) {
  let [done, total] = [0, 0];
  /** Where a retry continues, by item. @type {Map<string, Position>} */
  const left = new Map();
  for (const isDryRun of [true, false]) {
    for (const position of positions.filter(({ item }) => !left.has(item)).map((it) => ({ ...it }))) {
      const start = { ...position };
      try {
        for await (const { count, failures } of steps(job, position, card.signal, isDryRun)) {
          if (isDryRun) total += count;
          else done += count - failures.length;
          card.show(done, total, `${done.toLocaleString()} / ${Math.max(done, total).toLocaleString()}`);
          for (const { key, alert, copy_etag } of failures) {
            card.fail(key, new Failure(500, "text/html", alert));
            left.set(`o${key}`, { item: `o${key}`, marker: "", copy_etag });
          }
        }
      } catch (error) {
        card.fail(position.item.slice(1), error);
        left.set(position.item, isDryRun ? start : position);
      }
    }
  }
  const hasSucceeded = card.failures === 0 && !card.signal.aborted;
  if (job.then && hasSucceeded) await request("POST", job.then, new URLSearchParams()).catch((it) => card.fail("", it));
  await refresh();
  const summary = message(card.signal.aborted ? "cancelled" : "finished", done);
  if (card.failures === 0 || card.signal.aborted) toast(`${find(".label", card.element).textContent} · ${summary}`, 8000);
  card.end(() => run(job, [...left.values()], card));
}

/**
 * @param {string} label
 * @param {Job} job
 * @param {string[]} selected What was selected when the form opened.
 */
export function startJob(label, job, selected) {
  void run(job, (job.item ? [job.item] : selected).map((item) => ({ item, marker: "" })), new Card(label));
}

/**
 * The browser saves the archive by itself. The card follows the server, which alone knows why a download has failed.
 * @param {string} url
 * @param {string[]} items
 * @param {Card} card
 */
async function downloadZip(url, items, card) {
  const { signal } = card;
  try {
    const [path, ticket] = [url.split("?")[0], await (await request("POST", url, json(items), { signal })).json()];
    signal.addEventListener("abort", () => request("DELETE", `${path}?ticket=${ticket}`).catch(() => {}));
    Object.assign(document.createElement("a"), { href: `${path}?ticket=${ticket}`, download: "" }).click();
    for (let hasEnded = false; !hasEnded; ) {
      await delay(500);
      const progress = await (await request("GET", `${path}-progress?ticket=${ticket}`, undefined, { signal })).json();
      card.show(progress.sent_bytes, progress.total_bytes);
      hasEnded = progress.has_ended;
      if (hasEnded && progress.error) card.fail(progress.key, new Failure(500, "text/html", progress.error));
    }
  } catch (error) {
    card.fail("", error);
  }
  card.end(() => downloadZip(url, items, card));
}

export function startSelection() {
  on("change", "[data-key]", showSelection);
  on("change", "[data-select-all]", (all) => selectAll(all.matches(":checked")));
  on("click", "[data-zip]", (button) => {
    void downloadZip(button.dataset.zip ?? "", selection(), new Card(button.textContent ?? ""));
    selectAll(false);
  });
}
