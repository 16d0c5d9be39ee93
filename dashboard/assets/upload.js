// Uploads. The browser reads each file from disk as it sends it, so memory does not grow with the file's size.

import { Failure, csrfToken, delay, find, json, on, request } from "./dom.js";
import { refresh } from "./navigate.js";
import { Card, message } from "./progress.js";

const CONCURRENT_FILES = 3;
/** The dashboard's limit on the parts of one object, and S3's on their size. */
const MAX_PARTS = 1000;
const MIN_PART_SIZE = 5 << 20;
const ATTEMPTS = 3;

/** @typedef {{signal: AbortSignal, progress: (bytes: number) => void, headers: Record<string, string>}} Transfer */
/** @typedef {{name: string, size: number, send: (transfer: Transfer, mayReplace: boolean) => Promise<void>}} Upload */
/** @typedef {{url: string, prefix: string, partSize: number}} Folder */

/** @type {(() => Promise<void>)[]} */
const waiting = [];
let running = 0;
/** The URLs of the multipart uploads in progress. @type {Set<string>} */
const unfinished = new Set();

/**
 * `fetch` cannot report the progress of an upload.
 * @param {string} url
 * @param {Blob} body
 * @param {Transfer} transfer
 * @returns {Promise<void>}
 */
function put(url, body, { signal, progress, headers }) {
  return new Promise((resolve, reject) => {
    signal.throwIfAborted();
    const xhr = new XMLHttpRequest();
    xhr.open("PUT", url);
    const cancel = () => xhr.abort();
    for (const header of Object.entries({ ...headers, "x-csrf-token": csrfToken() })) xhr.setRequestHeader(...header);
    xhr.upload.onprogress = (event) => progress(event.loaded);
    xhr.onloadend = () => {
      signal.removeEventListener("abort", cancel);
      if (xhr.status === 201) resolve();
      else reject(new Failure(xhr.status, xhr.getResponseHeader("content-type"), xhr.responseText));
    };
    signal.addEventListener("abort", cancel);
    xhr.send(body);
  });
}

/** @type {typeof put} */
async function putWithRetries(url, body, transfer) {
  for (let attempt = 1; ; attempt++) {
    try {
      return await put(url, body, transfer);
    } catch (error) {
      const isTransient = error instanceof Failure && [0, 502, 503, 504].includes(error.status);
      if (!isTransient || attempt === ATTEMPTS || transfer.signal.aborted) throw error;
      await delay(1000 * attempt);
    }
  }
}

/**
 * Deletes an upload's parts, even while the tab closes. If this fails, the bucket's settings list the upload.
 * @param {string} url
 */
function abort(url) {
  return fetch(url, { method: "DELETE", headers: { "x-csrf-token": csrfToken() }, keepalive: true }).catch(() => {});
}

/**
 * @param {Folder} folder
 * @param {string} query Names the object.
 * @param {File} file
 * @param {Transfer} transfer
 */
async function putInParts(folder, query, file, { signal, progress, headers }) {
  const started = await request("POST", `${folder.url}/uploads${query}&type=${encodeURIComponent(file.type)}`);
  const url = `${folder.url}/parts${query}&upload=${encodeURIComponent(await started.json())}`;
  const size = Math.max(folder.partSize, MIN_PART_SIZE, Math.ceil(file.size / MAX_PARTS));
  const sizes = [];
  unfinished.add(url);
  try {
    for (let offset = 0; offset < file.size; offset += size) {
      const part = file.slice(offset, offset + size);
      sizes.push(part.size);
      const transfer = { signal, headers: {}, progress: (/** @type {number} */ sent) => progress(offset + sent) };
      await putWithRetries(`${url}&part=${sizes.length}`, part, transfer);
    }
    await request("POST", url, json({ sizes }), { headers });
  } catch (error) {
    await abort(url);
    throw error;
  } finally {
    unfinished.delete(url);
  }
}

async function work() {
  running++;
  for (let next = waiting.shift(); next; next = waiting.shift()) await next();
  running--;
}

/** Files that were chosen together. They share one progress bar, and one question about replacing objects. */
class Batch {
  /** @type {Upload[]} */ failed = [];
  /** @type {Upload[]} */ existing = [];
  /** The user's answer. @type {boolean | undefined} */ mayReplace;
  pending = 0;
  done = 0;
  sent = 0;

  /** @param {Upload[]} uploads */
  constructor(uploads) {
    this.count = uploads.length;
    this.size = uploads.reduce((sum, upload) => sum + upload.size, 0);
    this.card = new Card(this.count === 1 ? (uploads[0]?.name ?? "") : message("files", this.count));
    find("[data-replace]", this.card.element).onclick = () => this.answer(true);
    find("[data-skip]", this.card.element).onclick = () => this.answer(false);
    this.enqueue(uploads);
  }

  /** @param {boolean} mayReplace */
  answer(mayReplace) {
    this.mayReplace = mayReplace;
    this.enqueue(this.existing.splice(0));
  }

  /** @param {Upload[]} uploads */
  enqueue(uploads) {
    this.pending += uploads.length;
    for (const upload of uploads) waiting.push(() => this.send(upload));
    this.show();
    while (running < CONCURRENT_FILES && waiting.length > 0) void work();
  }

  show() {
    const [{ element }, [first, second]] = [this.card, this.existing];
    this.card.show(this.sent, this.size, this.count > 1 ? `${this.done} / ${this.count}` : "");
    element.classList.toggle("waiting", this.pending === 0);
    find(".question", element).hidden = !first;
    find(".question p", element).textContent = second ? message("exist", this.existing.length) : message("exists", first?.name ?? "");
  }

  /** @param {Upload} upload */
  async send(upload) {
    const [{ signal }, mayReplace] = [this.card, this.mayReplace === true];
    if (signal.aborted) return;
    let [counted, isDone] = [0, true];
    const progress = (/** @type {number} */ bytes) => {
      this.sent += bytes - counted;
      counted = bytes;
      this.show();
    };
    try {
      await upload.send({ signal, progress, headers: {} }, mayReplace);
    } catch (error) {
      const exists = error instanceof Failure && error.status === 412 && !mayReplace;
      isDone = exists && this.mayReplace === false;
      if (!exists) {
        this.failed.push(upload);
        this.card.fail(upload.name, error);
      } else if (this.mayReplace) this.enqueue([upload]);
      else if (!isDone) this.existing.push(upload);
    }
    this.done += Number(isDone);
    this.pending--;
    progress(isDone ? upload.size : 0);
    if (this.pending > 0) return;
    if (this.existing.length === 0) this.card.end(() => this.enqueue(this.failed.splice(0)));
    await refresh();
  }
}

/**
 * @param {string} url
 * @param {File} file
 */
export function uploadTo(url, file) {
  new Batch([{ name: file.name, size: file.size, send: (transfer) => put(url, file, transfer) }]);
}

/**
 * @param {Folder} folder
 * @param {string} path The file's path within the folder.
 * @param {File} file
 * @returns {Upload}
 */
function objectUpload(folder, path, file) {
  const query = `?key=${encodeURIComponent(folder.prefix + path)}`;
  /** @type {Upload["send"]} */
  const send = async (transfer, mayReplace) => {
    if (!mayReplace) {
      // The store decides by the condition. The HEAD only avoids sending the data in vain.
      transfer.headers["if-none-match"] = "*";
      if (await request("HEAD", `${folder.url}/data${query}`).catch(() => null)) throw new Failure(412, null, "");
    }
    if (file.size <= folder.partSize) return putWithRetries(`${folder.url}/data${query}`, file, transfer);
    return putInParts(folder, query, file, transfer);
  };
  return { name: path, size: file.size, send };
}

/** @returns {Folder} */
function currentFolder() {
  const { upload = "", prefix = "", partSize } = find("#main").dataset;
  return { url: upload, prefix, partSize: Number(partSize ?? Infinity) };
}

/**
 * Collects a dropped file, or everything below a dropped folder.
 * @param {Folder} folder
 * @param {FileSystemEntry} entry
 * @param {Upload[]} uploads
 */
async function collect(folder, entry, uploads) {
  if (entry.isFile) {
    const file = await new Promise((resolve, reject) => /** @type {FileSystemFileEntry} */ (entry).file(resolve, reject));
    return void uploads.push(objectUpload(folder, entry.fullPath.slice(1), file));
  }
  const reader = /** @type {FileSystemDirectoryEntry} */ (entry).createReader();
  for (;;) {
    /** @type {FileSystemEntry[]} */
    const batch = await new Promise((resolve, reject) => reader.readEntries(resolve, reject));
    if (batch.length === 0) return;
    for (const child of batch) await collect(folder, child, uploads);
  }
}

export function startUploads() {
  on("click", "[data-choose]", (button) => find(button.dataset.choose ?? "").click());
  on("change", "#files, #folder", (element) => {
    const input = /** @type {HTMLInputElement} */ (element);
    const [folder, files] = [currentFolder(), [...(input.files ?? [])]];
    if (files.length > 0) new Batch(files.map((file) => objectUpload(folder, file.webkitRelativePath || file.name, file)));
    input.value = "";
  });
  on("dragover", "[data-upload]", (main, event) => {
    if (!event.dataTransfer?.types.includes("Files")) return;
    event.preventDefault();
    main.classList.add("dropping");
  });
  on("dragleave", "[data-upload]", (main) => main.classList.remove("dropping"));
  on("drop", "[data-upload]", async (main, event) => {
    event.preventDefault();
    main.classList.remove("dropping");
    const [folder, uploads] = [currentFolder(), /** @type {Upload[]} */ ([])];
    const start = (/** @type {DataTransferItem} */ item) => {
      const [entry, file] = [item.webkitGetAsEntry(), item.getAsFile()];
      return entry?.isDirectory ? collect(folder, entry, uploads) : file && uploads.push(objectUpload(folder, file.name, file));
    };
    await Promise.all([...(event.dataTransfer?.items ?? [])].map(start));
    if (uploads.length > 0) new Batch(uploads);
  });
  addEventListener("pagehide", () => unfinished.forEach(abort));
}
