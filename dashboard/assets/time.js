// Time pickers. The user works in the browser's time zone, and a hidden field holds the same moment in UTC.

/** @param {HTMLFormElement} form */
function* pickers(form) {
  for (const picker of form.querySelectorAll("[type=datetime-local]")) {
    const field = picker.nextElementSibling;
    if (picker instanceof HTMLInputElement && field instanceof HTMLInputElement) yield { picker, field };
  }
}

/**
 * Shows the time that the server has proposed.
 * @param {HTMLFormElement} form
 */
export function fillPickers(form) {
  for (const { picker, field } of pickers(form)) {
    const time = new Date(field.value);
    if (Number.isNaN(time.getTime())) continue;
    picker.value = new Date(time.getTime() - time.getTimezoneOffset() * 60_000).toISOString().slice(0, 19);
  }
}

/** @param {HTMLFormElement} form */
export function readPickers(form) {
  for (const { picker, field } of pickers(form)) {
    const time = new Date(picker.value);
    field.value = Number.isNaN(time.getTime()) ? "" : time.toISOString().replace(".000", "");
  }
}

/**
 * A time with its seconds and the name of the user's time zone.
 * @param {string} time
 */
export function exactTime(time) {
  return new Date(time).toLocaleString(document.documentElement.lang, { dateStyle: "medium", timeStyle: "long" });
}
