// Builds the shell command that is equivalent to a form. A template is a list of words with placeholders:
//
//   {name}         The field's value. If it is empty, the word is dropped, and so is the option before it.
//                  With several values, both are repeated. A text that the user has cleared is written as ''.
//   {name^}        The value, with a colon in place of the dash of a range.
//   {name/}        The value as a prefix: empty, or with one slash at its end.
//   {a*b}          The product of two whole numbers, or nothing if one is missing.
//   {name?a:b}     a if the field is checked or not empty, otherwise b.
//   {name~x?a:b}   a if the value contains x, otherwise b.
//   {a,b|none}     a=1,b=2 for the fields that have a value, or the fallback.
//   {<name}        A file with the value as its content, by process substitution.
//   &&             Starts another command. `&&?name` starts it only if that field has a value, `&&!name` only if not.

/** @typedef {Record<string, string[]>} Values The values of each field. Only a cleared text has the value "". */

/**
 * Quotes a word for a POSIX shell.
 * @param {string} word
 */
export function quote(word) {
  return /^[\w@%+:,./-][\w@%+=:,./-]*$/.test(word) ? word : `'${word.replaceAll("'", "'\\''")}'`;
}

/**
 * @param {string} placeholder
 * @param {Values} values
 */
function evaluate(placeholder, values) {
  const [, name = "", part, yes, no] = /^(\w+)(?:~(.))?\?([^:]*):(.*)$/.exec(placeholder) ?? [];
  if (name) {
    const holds = values[name]?.some((value) => value && value.includes(part ?? ""));
    return holds === undefined ? "" : ((holds ? yes : no) ?? "");
  }
  if (placeholder.endsWith("^")) return values[placeholder.slice(0, -1)]?.[0]?.replace(/\s*[-–]\s*/, ":") ?? "";
  if (placeholder.endsWith("/")) return `${values[placeholder.slice(0, -1)]?.[0] ?? ""}/`.replace(/\/+$/, "/").replace(/^\/+/, "");
  if (placeholder.includes("*")) {
    const factors = placeholder.split("*").map((key) => values[key]?.[0] ?? "");
    return factors.every((factor) => /^\d+$/.test(factor)) ? String(factors.map(BigInt).reduce((a, b) => a * b)) : "";
  }
  const [names = "", fallback] = placeholder.split("|");
  if (fallback === undefined) return values[names]?.[0] ?? "";
  const pairs = names.split(",").flatMap((key) => (values[key] ?? []).map((value) => `${key}=${value}`));
  return pairs.join(",") || fallback;
}

/**
 * The unquoted words that one word of the template stands for.
 * @param {string} word
 * @param {Values} values
 */
function expand(word, values) {
  const [, name] = /^\{<?(\w+)\}$/.exec(word) ?? [];
  if (name) return values[name] ?? [];
  const text = word.replace(/\{([^}]+)\}/g, (_, placeholder) => evaluate(placeholder, values));
  return text ? [text] : [];
}

/**
 * @param {string[]} words
 * @param {Values} values
 */
function single(words, values) {
  const output = [];
  let hasEndedOptions = false;
  for (let index = 0; index < words.length; index++) {
    const word = words[index] ?? "";
    const next = words[index + 1] ?? "";
    // An option takes the next word as its value, unless that is the command's last word or a choice of options.
    const isLast = index + 2 === words.length && words[0] === "openstack";
    if (/^--[\w-]+$/.test(word) && next.startsWith("{") && !/[?:]--/.test(next) && !isLast) {
      for (const value of expand(next, values)) {
        if (next.startsWith("{<")) output.push(word, `<(printf %s ${quote(value)})`);
        else output.push(value.startsWith("-") ? quote(`${word}=${value}`) : `${word} ${quote(value)}`);
      }
      index++;
      continue;
    }
    for (const value of expand(word, values)) {
      if (/^\{\w+\}$/.test(word) && value.startsWith("-") && !hasEndedOptions) {
        output.push("--");
        hasEndedOptions = true;
      }
      output.push(quote(value));
    }
  }
  return output.join(" ");
}

/**
 * @param {string} template
 * @param {Values} values
 */
export function command(template, values) {
  const commands = template.trim().split(/\s+&&/).map((text) => text.trim().split(/\s+/));
  const isWanted = (/** @type {string[]} */ [first = ""]) => !/^[?!]/.test(first) || Boolean(values[first.slice(1)]?.[0]) === first.startsWith("?");
  const words = commands.filter(isWanted).map((all) => all.filter((word) => !/^[?!]/.test(word)));
  return words.map((each) => single(each, values)).join(" &&\n");
}
