// The entry point: preferences, the session, and the other scripts' start.

import { startSelection } from "./batch.js";
import { startDialogs } from "./dialog.js";
import { copy, find, on, randomId, request, scoped, toast } from "./dom.js";
import { startNavigation } from "./navigate.js";
import { startOvaPreview } from "./ova.js";
import { isWorking } from "./progress.js";
import { startSearch } from "./search.js";
import { startUploads } from "./upload.js";

const BINDING = "kodiak_binding";

/**
 * @param {string} name
 * @param {string} value
 */
function savePreference(name, value) {
  document.cookie = `kodiak_${name}=${value}; Path=/; SameSite=Lax; Max-Age=31536000`;
}

async function logOut() {
  await request("POST", scoped("/logout")).finally(() => location.assign("/login"));
}

/** Renews the login during activity that makes no requests: typing, one long transfer, or work in a console. */
function keepAlive() {
  let wasUsed = false;
  for (const type of ["keydown", "pointerdown", "wheel"]) addEventListener(type, () => (wasUsed = true), { passive: true });
  const renew = () => {
    const isInConsole = document.hasFocus() && document.activeElement?.matches(".console iframe");
    if (wasUsed || isInConsole || isWorking()) request("POST", scoped("/renew")).catch(() => {});
    wasUsed = false;
  };
  setInterval(renew, 200 * Math.min(Math.max(Number(find("#shell").dataset.lifetime), 1), 3600));
}

function startSession() {
  // A page on another port of this host can plant a session cookie, but cannot write to our local storage.
  if (find("#shell").dataset.binding !== localStorage.getItem(BINDING)) {
    find("#shell").hidden = true;
    return logOut();
  }
  on("click", "[data-logout]", async () => {
    // A failure is shown, because the session may still be valid.
    await request("POST", scoped("/logout"));
    location.assign("/login");
  });
  on("click", "[data-switch]", async (button) => {
    const project = encodeURIComponent(button.dataset.switch ?? "");
    await request("POST", scoped(`/switch?id=${project}`));
    location.assign(`/p/${project}/`);
  });
  on("click", "[data-sidebar]", (button) => (button.ariaExpanded = String(button.ariaExpanded !== "true")));
  on("click", "[data-copy]", async (button) => {
    await copy(button.closest(".code")?.querySelector("code")?.textContent ?? "");
    toast(find("#toasts").dataset.copied ?? "");
  });
  startNavigation();
  startDialogs();
  startUploads();
  startOvaPreview();
  startSelection();
  startSearch();
  keepAlive();
  addEventListener("beforeunload", (event) => isWorking() && event.preventDefault());
}

on("click", "[data-language]", (button) => {
  savePreference("language", button.dataset.language ?? "");
  location.assign(location.pathname + location.search);
});

on("click", "[data-theme-toggle]", () => {
  const { dataset } = document.documentElement;
  const isDark = dataset.theme === "system" ? matchMedia("(prefers-color-scheme: dark)").matches : dataset.theme === "dark";
  dataset.theme = isDark ? "light" : "dark";
  savePreference("theme", dataset.theme);
});

if (document.querySelector("[data-login]")) {
  const binding = localStorage.getItem(BINDING) ?? randomId();
  localStorage.setItem(BINDING, binding);
  find("[name=binding]").setAttribute("value", binding);
  for (const button of document.querySelectorAll("[data-login] button")) button.removeAttribute("disabled");
  // A provider's redirect works once. A reload or a change of language must not repeat it.
  if (location.pathname !== "/login") {
    history.replaceState(null, "", `/login?next=${encodeURIComponent(find("[name=next]").getAttribute("value") ?? "")}`);
  }
} else {
  await startSession();
}
