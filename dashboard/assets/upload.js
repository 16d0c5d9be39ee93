// Uploads. The browser reads each file from disk as it sends it, so memory does not grow with the file's size.

import { Failure, csrfToken, find, instantiate, on, request, showError } from "./dom.js";
import { refresh } from "./navigate.js";

const CONCURRENT_FILES = 3;
/** The dashboard's limit on the parts of one object, and S3's on their size. */
const MAX_PARTS = 1000;
const MIN_PART_SIZE = 5 << 20;
const ATTEMPTS = 3;

/** @typedef {{signal: AbortSignal, progress: (bytes: number) => void}} Transfer */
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
function put(url, body, { signal, progress }) {
  return new Promise((resolve, reject) => {
    signal.throwIfAborted();
    const xhr = new XMLHttpRequest();
    xhr.open("PUT", url);
    xhr.setRequestHeader("x-csrf-token", csrfToken());
    xhr.upload.onprogress = (event) => progress(event.loaded);
    xhr.onloadend = () => {
      if (xhr.status === 201) resolve();
      else reject(new Failure(xhr.status, xhr.getResponseHeader("content-type"), xhr.responseText));
    };
    signal.addEventListener("abort", () => xhr.abort());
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
      await new Promise((resolve) => setTimeout(resolve, 1000 * attempt));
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
async function putInParts(folder, query, file, { signal, progress }) {
  const started = await request("POST", `${folder.url}/uploads${query}&type=${encodeURIComponent(file.type)}`);
  const url = `${folder.url}/parts${query}&upload=${encodeURIComponent(await started.json())}`;
  const size = Math.max(folder.partSize, MIN_PART_SIZE, Math.ceil(file.size / MAX_PARTS));
  const sizes = [];
  unfinished.add(url);
  try {
    for (let offset = 0; offset < file.size; offset += size) {
      const part = file.slice(offset, offset + size);
      sizes.push(part.size);
      await putWithRetries(`${url}&part=${sizes.length}`, part, { signal, progress: (sent) => progress(offset + sent) });
    }
    await request("POST", url, new Blob([JSON.stringify({ sizes })], { type: "application/json" }));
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
  if (--running === 0) await refresh();
}

/**
 * Queues an upload and shows its progress. A failed upload stays in the list with its error.
 * @param {string} name
 * @param {number} size
 * @param {(transfer: Transfer) => Promise<void>} send
 */
function enqueue(name, size, send) {
  const row = instantiate("upload");
  const cancel = new AbortController();
  find(".label", row).textContent = name;
  find("button", row).onclick = () => {
    cancel.abort();
    row.remove();
  };
  find("#uploads").append(row);
  const progress = (/** @type {number} */ sent) => {
    find("progress", row).setAttribute("value", String(sent / (size || 1)));
    find(".value", row).textContent = `${Math.floor((100 * sent) / (size || 1))}%`;
  };
  waiting.push(async () => {
    try {
      cancel.signal.throwIfAborted();
      await send({ signal: cancel.signal, progress });
      row.remove();
    } catch (error) {
      find("progress", row).hidden = true;
      showError(error, find(".problem", row));
    }
  });
  if (running < CONCURRENT_FILES) void work();
}

/**
 * @param {string} url
 * @param {File} file
 */
export function uploadTo(url, file) {
  enqueue(file.name, file.size, (transfer) => put(url, file, transfer));
}

/**
 * @param {Folder} folder
 * @param {string} path The file's path within the folder.
 * @param {File} file
 */
function uploadObject(folder, path, file) {
  const query = `?key=${encodeURIComponent(folder.prefix + path)}`;
  enqueue(path, file.size, async (transfer) => {
    const exists = await request("HEAD", `${folder.url}/data${query}`).then(() => true, (error) => {
      if (error instanceof Failure && error.status === 404) return false;
      throw error;
    });
    if (exists && !confirm(find("#uploads").dataset.replace?.replace("{}", () => path))) return;
    if (file.size <= folder.partSize) return putWithRetries(`${folder.url}/data${query}`, file, transfer);
    return putInParts(folder, query, file, transfer);
  });
}

/** @returns {Folder} */
function currentFolder() {
  const { upload = "", prefix = "", partSize } = find("#main").dataset;
  return { url: upload, prefix, partSize: Number(partSize ?? Infinity) };
}

/**
 * Uploads a dropped file, or everything below a dropped folder.
 * @param {Folder} folder
 * @param {FileSystemEntry} entry
 */
async function uploadEntry(folder, entry) {
  if (entry.isFile) {
    const file = await new Promise((resolve, reject) => /** @type {FileSystemFileEntry} */ (entry).file(resolve, reject));
    return uploadObject(folder, entry.fullPath.slice(1), file);
  }
  const reader = /** @type {FileSystemDirectoryEntry} */ (entry).createReader();
  for (;;) {
    /** @type {FileSystemEntry[]} */
    const batch = await new Promise((resolve, reject) => reader.readEntries(resolve, reject));
    if (batch.length === 0) return;
    for (const child of batch) await uploadEntry(folder, child);
  }
}

export function startUploads() {
  on("click", "[data-choose]", () => find("#files").click());
  on("change", "#files", (element) => {
    const input = /** @type {HTMLInputElement} */ (element);
    for (const file of input.files ?? []) uploadObject(currentFolder(), file.name, file);
    input.value = "";
  });
  on("dragover", "[data-upload]", (main, event) => {
    if (!event.dataTransfer?.types.includes("Files")) return;
    event.preventDefault();
    main.classList.add("dropping");
  });
  on("dragleave", "[data-upload]", (main) => main.classList.remove("dropping"));
  on("drop", "[data-upload]", (main, event) => {
    event.preventDefault();
    main.classList.remove("dropping");
    const folder = currentFolder();
    const start = (/** @type {DataTransferItem} */ item) => {
      const [entry, file] = [item.webkitGetAsEntry(), item.getAsFile()];
      return entry?.isDirectory ? uploadEntry(folder, entry) : file && uploadObject(folder, file.name, file);
    };
    return Promise.all([...(event.dataTransfer?.items ?? [])].map(start));
  });
  addEventListener("pagehide", () => unfinished.forEach(abort));
  addEventListener("beforeunload", (event) => running > 0 && event.preventDefault());
}
