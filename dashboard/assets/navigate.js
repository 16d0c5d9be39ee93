// Loads pages without leaving the document, so that uploads continue, and keeps the current page up to date.

import { find, localizeTimes, on, scoped } from "./dom.js";

const BUSY_INTERVAL = 1000;
const IDLE_INTERVAL = 5000;

/** Counts loads, so that a slow response cannot replace a newer one. */
let generation = 0;
let isNavigating = false;
let timer = 0;
/** The markup that each live region last got from the server. @type {WeakMap<Element, string>} */
const rendered = new WeakMap();

/** @param {string} url */
async function load(url, isPoll = false) {
  const response = await fetch(url, { headers: isPoll ? { "x-kodiak-poll": "1" } : {} });
  const page = new DOMParser().parseFromString(await response.text(), "text/html");
  localizeTimes(page);
  const shell = page.querySelector("#shell");
  const isSame = (/** @type {string} */ name) => shell?.getAttribute(name) === find("#shell").getAttribute(name);
  const isSameSession = ["data-root", "data-user", "data-binding"].every(isSame);
  if (isSameSession) {
    // The user may have logged in again in another tab.
    find("#shell").dataset.csrf = shell?.getAttribute("data-csrf") ?? "";
    find("#expired").hidden = true;
  }
  return { page, shell, isSameSession, url: response.url };
}

function remember() {
  for (const region of document.querySelectorAll("[data-live]")) rendered.set(region, region.innerHTML);
}

function schedule() {
  clearTimeout(timer);
  timer = setTimeout(() => refresh(true), document.querySelector(".badge.busy") ? BUSY_INTERVAL : IDLE_INTERVAL);
}

/**
 * @param {string} url
 * @param {boolean} [isNewEntry] Whether to add the page to the browser's history.
 */
export async function visit(url, isNewEntry = true) {
  // The console's page has a Content-Security-Policy of its own, which only a full load applies.
  if (/\/servers\/[^/]+\/console$/.test(new URL(url, location.href).pathname)) return location.assign(url);
  const mine = ++generation;
  isNavigating = true;
  document.body.classList.add("loading");
  const loaded = await load(url).catch(() => null);
  if (mine !== generation) return;
  isNavigating = false;
  document.body.classList.remove("loading");
  if (!loaded?.shell || !loaded.isSameSession) return location.assign(url);
  const { hash } = new URL(url, location.href);
  if (isNewEntry && loaded.url + hash !== location.href) history.pushState(null, "", loaded.url + hash);
  const sidebarScroll = find(".sidebar").scrollTop;
  const wasSearching = document.activeElement?.matches(".search input");
  document.title = loaded.page.title;
  find("#shell").replaceWith(loaded.shell);
  find(".sidebar").scrollTop = sidebarScroll;
  scrollTo(0, 0);
  if (hash) document.getElementById(hash.slice(1))?.scrollIntoView();
  find(wasSearching && document.querySelector(".search") ? ".search input" : "#main").focus({ preventScroll: true });
  remember();
  schedule();
}

/** @param {Element} region */
function isInUse(region) {
  const selection = getSelection();
  const hasSelection = selection && !selection.isCollapsed && region.contains(selection.anchorNode);
  return hasSelection || region.querySelector(":popover-open, :active, [data-key]:checked, details[open]") !== null;
}

/**
 * Replaces a region's content, and keeps the keyboard focus and the scroll positions.
 * @param {Element} region
 * @param {Element} fresh
 */
function update(region, fresh) {
  const controls = () => [...region.querySelectorAll("a, button, input, [tabindex]")];
  const scrollers = () => [...region.querySelectorAll(".scroll, pre")];
  const focused = controls().findIndex((control) => control === document.activeElement);
  const positions = scrollers().map((element) => ({ left: element.scrollLeft, top: element.scrollTop }));
  rendered.set(region, fresh.innerHTML);
  region.replaceChildren(...fresh.childNodes);
  scrollers().forEach((element, index) => element.scrollTo(positions[index] ?? {}));
  const control = controls()[focused];
  if (control instanceof HTMLElement) control.focus({ preventScroll: true });
}

/** @param {boolean} [isPoll] Whether the timer asks for it, rather than a change that the user has made. */
export async function refresh(isPoll = false) {
  if (find("#shell").hasAttribute("data-static")) return isPoll ? undefined : location.reload();
  if (isNavigating || (isPoll && document.hidden)) return schedule();
  const mine = ++generation;
  const loaded = await load(location.href, isPoll).catch(() => null);
  if (mine !== generation) return;
  if (loaded && new URL(loaded.url).pathname === "/login") {
    // Leaving the page would lose the files that wait to be uploaded.
    if (!document.querySelector(".upload")) return location.assign(loaded.url);
    find("#expired").hidden = false;
  }
  if (loaded?.shell && !loaded.isSameSession) return location.reload();
  if (loaded?.shell && location.pathname.includes("/launches/") && loaded.url !== location.href) {
    // The launch has become a server.
    history.replaceState(null, "", loaded.url);
    return visit(loaded.url, false);
  }
  const regions = [...document.querySelectorAll("[data-live]")];
  const fresh = [...(loaded?.page.querySelectorAll("[data-live]") ?? regions)];
  if (loaded?.shell && fresh.length !== regions.length) return visit(location.href, false);
  regions.forEach((region, index) => {
    const content = loaded?.shell && fresh[index];
    if (content && content.innerHTML !== rendered.get(region) && !isInUse(region)) update(region, content);
  });
  schedule();
}

export function startNavigation() {
  const { pathname, search, hash } = location;
  if (!pathname.startsWith("/p/")) history.replaceState(null, "", scoped(pathname + search + hash));
  on("click", 'a[href]:not([download], [target], .skip, .prose [href^="http"])', (link, event) => {
    if (event.button !== 0 || event.ctrlKey || event.metaKey || event.shiftKey || event.altKey) return;
    event.preventDefault();
    return visit(link.getAttribute("href") ?? "/");
  });
  on("submit", ".search", (form, event) => {
    event.preventDefault();
    const url = new URL(location.href);
    url.searchParams.delete("after");
    url.searchParams.delete("page");
    url.searchParams.set("q", /** @type {HTMLInputElement} */ (find("input", form)).value);
    return visit(url.href);
  });
  addEventListener("popstate", () => location.hash === "#main" || visit(location.href, false));
  document.addEventListener("visibilitychange", () => refresh(true));
  localizeTimes(document);
  remember();
  schedule();
}
