// The entry point: preferences, the session, and the other scripts' start.

import { startDialogs } from "./dialog.js";
import { copy, find, on, randomId, request, toast } from "./dom.js";
import { startNavigation } from "./navigate.js";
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
  await request("POST", "/logout").finally(() => location.assign("/login"));
}

function startSession() {
  // A page on another port of this host can plant a session cookie, but cannot write to our local storage.
  if (find("#shell").dataset.binding !== localStorage.getItem(BINDING)) {
    find("#shell").hidden = true;
    return logOut();
  }
  on("click", "[data-logout]", async () => {
    // A failure is shown, because the session may still be valid.
    await request("POST", "/logout");
    location.assign("/login");
  });
  on("click", "[data-switch]", async (button) => {
    await request("POST", `/switch?id=${encodeURIComponent(button.dataset.switch ?? "")}`);
    location.assign("/");
  });
  on("click", "[data-sidebar]", (button) => (button.ariaExpanded = String(button.ariaExpanded !== "true")));
  on("click", "[data-copy]", async (button) => {
    await copy(button.closest(".code")?.querySelector("code")?.textContent ?? "");
    toast(find("#toasts").dataset.copied ?? "");
  });
  startNavigation();
  startDialogs();
  startUploads();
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
} else {
  await startSession();
}
