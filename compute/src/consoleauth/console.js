// @ts-check
// Connects noVNC to the WebSocket that the token in this page's URL opens.

import { offerPaste } from "./paste.js";

const status = /** @type {HTMLElement} */ (document.getElementById("status"));
const reboot = /** @type {HTMLButtonElement} */ (document.getElementById("reboot"));
const fullScreen = /** @type {HTMLButtonElement} */ (document.getElementById("full-screen"));

/** @returns {string} The WebSocket's URL, always on this page's own host. */
function socketUrl() {
  const path = new URLSearchParams(location.search).get("path") ?? "";
  const url = new URL(".", location.href);
  url.protocol = location.protocol === "https:" ? "wss:" : "ws:";
  url.searchParams.set("token", new URLSearchParams(path).get("token") ?? "");
  return url.href;
}

/** @returns {Promise<void>} */
async function connect() {
  const novnc = await import(new URL("novnc/core/rfb.js", location.href).href).catch(() => null);
  if (novnc === null) {
    status.textContent = "noVNC is not installed. On the server, run `sudo apt-get install novnc`, " +
      "or unpack the npm package @novnc/novnc into the folder that compute.console.novnc names.";
    return;
  }
  const client = new novnc.default(document.getElementById("screen"), socketUrl());
  client.scaleViewport = true;
  client.background = "#101214";
  client.addEventListener("connect", () => {
    status.textContent = "Connected";
    reboot.disabled = false;
    client.focus();
  });
  client.addEventListener("disconnect", () => {
    status.textContent = "Disconnected. A console link works once: request a new one to reconnect.";
    reboot.disabled = true;
  });
  reboot.addEventListener("click", () => client.sendCtrlAltDel());
  document.addEventListener("fullscreenchange", () => client.focus());
  offerPaste(client, status);
}

fullScreen.disabled = !document.fullscreenEnabled;
fullScreen.addEventListener("click", () =>
  document.fullscreenElement ? document.exitFullscreen() : document.documentElement.requestFullscreen());
document.addEventListener("fullscreenchange", () => {
  fullScreen.textContent = document.fullscreenElement ? "Exit full screen" : "Full screen";
});

await connect();
