// Shows what an OVA will become, before it is uploaded.

import { find, on, request, scoped, showError } from "./dom.js";

/** The descriptor is within this many bytes of the file: `kodiak_launch::ova::HEAD`. */
const HEAD = 4 << 20;

/** Whether a field has changed since the last request. @type {WeakSet<HTMLFormElement>} */
const outdated = new WeakSet();

/**
 * Returns whether the import can start.
 * @param {HTMLFormElement} form
 * @param {HTMLElement} place
 */
async function showPlan(form, place) {
  const values = new FormData(form);
  const file = values.get("file");
  if (!(file instanceof File) || !file.name) {
    place.replaceChildren();
    return false;
  }
  const query = new URLSearchParams();
  for (const [name, value] of values) if (typeof value === "string") query.append(name, value);
  try {
    const response = await request("POST", scoped(`/servers/import/ova?${query}`), file.slice(0, HEAD));
    place.innerHTML = await response.text();
    return true;
  } catch (error) {
    showError(error, place);
    return false;
  }
}

/**
 * Makes one request at a time, until the plan matches the fields.
 * @param {HTMLFormElement} form
 */
async function preview(form) {
  const place = find("[data-ova]", form);
  const button = find(".primary", form);
  outdated.add(form);
  if (place.ariaBusy) return;
  place.ariaBusy = "true";
  button.toggleAttribute("disabled", true);
  let isPossible = false;
  while (outdated.delete(form)) isPossible = await showPlan(form, place);
  button.toggleAttribute("disabled", !isPossible);
  place.ariaBusy = null;
}

export function startOvaPreview() {
  on("input", "dialog form:has([data-ova])", (form) => preview(/** @type {HTMLFormElement} */ (form)));
}
