"""Lists the public Rust items of the workspace, from rustdoc's JSON output. As a script, it rewrites rust/.

An item is a set of facts, such as a method's signature or a trait that it implements. A compatible change only adds
facts. One fact names all fields or variants of an exhaustive type, or all required items of a trait, so an addition
to those removes a fact.
"""

import json
import os
import subprocess
from pathlib import Path

ROOT = Path(__file__).parents[2]
LISTS = Path(__file__).parent / "rust"
JSON_OUTPUT = ["-Zunstable-options", "--output-format=json"]
#: Traits that the compiler implements and that callers do not rely on.
IGNORED_TRAITS = {"Freeze", "RefUnwindSafe", "StructuralPartialEq", "UnsafeUnpin", "UnwindSafe"}
#: The crates without a stable interface, and the crate under whose name each one's items are released.
FACADES = {
    "kodiak_aws": "kodiak_proxy",
    "kodiak_blocks": "kodiak_service",
    "kodiak_iam": "kodiak_proxy",
    "kodiak_resources": "kodiak_storage_api",
    "kodiak_sql": "kodiak_service",
    "kodiak_store": "kodiak_proxy",
    "kodiak_transfer": "kodiak_proxy",
    "kodiak_tunnel": "kodiak_compute",
}


def variant(value):
    """Splits one of rustdoc's enums into its name and its content."""
    return (value, None) if isinstance(value, str) else next(iter(value.items()))


def resolved_id(argument):
    """The ID of the named type that is a generic argument, if it is one."""
    kind = argument.get("type") if isinstance(argument, dict) else None
    return kind.get("resolved_path", {}).get("id") if isinstance(kind, dict) else None


def brackets(parts):
    return f"<{', '.join(parts)}>" if parts else ""


class Syntax:
    """Writes rustdoc's types as Rust, without parameter names or module paths, which may change freely."""

    def __init__(self, document):
        self.paths = document["paths"]
        self.crate = self.paths[str(document["root"])]["path"][0]

    def name(self, item_id, written):
        path = self.paths[str(item_id)]["path"] if str(item_id) in self.paths else [self.crate, *written.split("::")]
        crate = FACADES.get(path[0], path[0])
        is_plain = crate in ("alloc", "core", "std", FACADES.get(self.crate, self.crate))
        return path[-1] if is_plain else f"{crate}::{path[-1]}"

    def path(self, path):
        return self.name(path["id"], path["path"]) + self.arguments(path["args"])

    def arguments(self, arguments):
        match variant(arguments) if arguments else None:
            case None:
                return ""
            case "parenthesized", it:
                return self.signature(it["inputs"], it["output"])
            case "angle_bracketed", it:
                return brackets([*map(self.term, it["args"]), *map(self.constraint, it["constraints"])])
        raise ValueError(f"unknown generic arguments: {arguments}")

    def constraint(self, constraint):
        kind, it = variant(constraint["binding"])
        return constraint["name"] + (f" = {self.term(it)}" if kind == "equality" else f": {self.bounds(it)}")

    def term(self, term):
        kind, it = variant(term)
        return self.type(it) if kind == "type" else it if kind == "lifetime" else it["expr"]

    def bounds(self, bounds):
        def bound(kind, it):
            if kind == "trait_bound":
                return "?" * (it["modifier"] == "maybe") + self.path(it["trait"])
            return it if kind == "outlives" else "use" + brackets([variant(name)[1] for name in it])

        return " + ".join(sorted(bound(*variant(it)) for it in bounds))

    def signature(self, inputs, output):
        return f"({', '.join(map(self.type, inputs))})" + (f" -> {self.type(output)}" if output else "")

    def type(self, value):
        match variant(value):
            case "resolved_path", it:
                return self.path(it)
            case "primitive", "never":
                # The two are one type, and rustdoc shows either name.
                return "Infallible"
            case "generic" | "primitive", it:
                return it
            case "borrowed_ref", it:
                lifetime = f"{it['lifetime']} " if it["lifetime"] else ""
                return f"&{lifetime}{'mut ' * it['is_mutable']}{self.type(it['type'])}"
            case "raw_pointer", it:
                return f"*{'mut' if it['is_mutable'] else 'const'} {self.type(it['type'])}"
            case "tuple", it:
                return self.signature(it, None)
            case "slice", it:
                return f"[{self.type(it)}]"
            case "array", it:
                return f"[{self.type(it['type'])}; {it['len']}]"
            case "impl_trait", it:
                return f"impl {self.bounds(it)}"
            case "dyn_trait", it:
                traits = sorted(self.path(bound["trait"]) for bound in it["traits"])
                return "dyn " + " + ".join(filter(None, [*traits, it["lifetime"]]))
            case "function_pointer", it:
                return "fn" + self.signature([kind for _, kind in it["sig"]["inputs"]], it["sig"]["output"])
            case "qualified_path", it:
                return f"{self.type(it['self_type'])}::{it['name']}{self.arguments(it['args'])}"
        raise ValueError(f"unknown type: {value}")

    def generics(self, generics):
        """Writes the parameters and the `where` clause as one list."""
        parts = []
        for parameter in generics["params"]:
            kind, it = variant(parameter["kind"])
            if not it.get("is_synthetic"):
                bounds = self.type(it["type"]) if kind == "const" else self.bounds(it.get("bounds", []))
                parts.append(parameter["name"] + (f": {bounds}" if bounds else ""))
        for kind, it in map(variant, generics["where_predicates"]):
            if kind == "lifetime_predicate":
                parts.append(f"{it['lifetime']}: {' + '.join(it['outlives'])}")
            else:
                parts.append(f"{self.type(it['type'])}: {self.bounds(it['bounds'])}")
        return brackets(parts)


class Crate(Syntax):
    """`facts` has pairs of a public path and a fact. Re-exports from the `internal` crates count as its own items."""

    def __init__(self, document, internal=None):
        self.internal = internal or {}
        super().__init__(document)
        self.ids = {(it["kind"], *it["path"]): int(key) for key, it in self.paths.items() if it["crate_id"] == 0}
        self.index = {int(item_id): item for item_id, item in document["index"].items()}
        self.facts = set(self.members(self.crate, self.index[document["root"]]))

    def members(self, path, parent):
        _, content = variant(parent["inner"])
        for item in map(self.index.get, content.get("items") or content.get("variants", [])):
            kind, it = variant(item["inner"])
            if kind != "use":
                yield from self.export(f"{path}::{item['name']}", item)
            elif (summary := self.paths.get(str(it["id"]))) and FACADES.get(summary["path"][0]) == self.crate:
                home = self.internal[summary["path"][0]]
                yield from home.export(f"{path}::{it['name']}", home.index[home.ids[summary["kind"], *summary["path"]]])
                yield from ((f"{path}::{it['name']}", fact) for fact in self.conversions_from(it["id"]))
            elif it["id"] not in self.index:
                name = "*" if it["is_glob"] else it["name"]
                yield f"{path}::{name}", f"use {self.name(it['id'], it['source'])}"
            elif it["is_glob"]:
                yield from self.members(path, self.index[it["id"]])
            else:
                yield from self.export(f"{path}::{it['name']}", self.index[it["id"]])

    def conversions_from(self, type_id):
        """This crate's implementations of a trait whose argument is a type of another crate."""
        for item_id, item in self.index.items():
            trait = item["inner"].get("impl", {}).get("trait") or {}
            arguments = (trait.get("args") or {}).get("angle_bracketed", {}).get("args", [])
            if any(type_id == resolved_id(argument) for argument in arguments):
                yield from self.implementations([item_id])

    def export(self, path, item):
        yield from ((path, fact) for fact in self.describe(item))
        if "module" in item["inner"]:
            yield from self.members(path, item)

    def describe(self, item):
        kind, it = variant(item["inner"])
        name = item["name"]
        match kind:
            case "module" | "macro":
                yield kind
            case "function":
                yield from self.function(name, it)
            case "constant" | "static" | "assoc_const":
                yield f"{'static' if kind == 'static' else 'const'} {name}: {self.type(it['type'])}"
            case "type_alias" | "assoc_type":
                bounds = f": {self.bounds(it['bounds'])}" if it.get("bounds") else ""
                value = f" = {self.type(it['type'])}" if it["type"] else ""
                yield f"type {name}{self.generics(it['generics'])}{bounds}{value}"
            case "variant":
                yield f"variant {name}"
                yield from (f"variant {name} {fact}" for fact in self.fields(item, it["kind"]))
            case "struct" | "enum":
                yield kind + self.generics(it["generics"])
                yield from self.fields(item, it["kind"]) if kind == "struct" else self.variants(item, it)
                yield from self.implementations(it["impls"])
            case "trait":
                yield from self.trait(it)
            case _:
                raise ValueError(f"unknown kind of item: {kind} {name}")

    def function(self, name, it):
        inputs = [kind for _, kind in it["sig"]["inputs"]]
        qualifiers = "".join(f"{word} " for word in ("async", "unsafe") if it["header"][f"is_{word}"])
        yield f"{qualifiers}fn {name}{self.generics(it['generics'])}{self.signature(inputs, it['sig']['output'])}"
        if it["header"]["is_const"]:
            yield f"const fn {name}"

    def fields(self, item, shape):
        kind, it = variant(shape)
        ids = it["fields"] if isinstance(it, dict) else it or []
        fields = [self.index[field] for field in ids if field is not None]
        yield from (f"field {field['name']}: {self.type(field['inner']['struct_field'])}" for field in fields)
        has_private = it["has_stripped_fields"] if isinstance(it, dict) else None in ids
        if not has_private and "non_exhaustive" not in item["attrs"]:
            names = ", ".join(sorted(field["name"] for field in fields))
            yield f"has only {{{names}}}" if isinstance(it, dict) else f"has only ({names})" if ids else "is a unit"

    def variants(self, item, it):
        variants = [self.index[child] for child in it["variants"]]
        for child in variants:
            # `is a unit` and `has only` already say that the variant exists.
            facts = list(self.describe(child))
            yield from facts if "non_exhaustive" in child["attrs"] else facts[1:]
        if not it["has_stripped_variants"] and "non_exhaustive" not in item["attrs"]:
            yield f"has only {' | '.join(sorted(child['name'] for child in variants))}"

    def trait(self, it):
        yield f"trait{self.generics(it['generics'])}" + (f": {self.bounds(it['bounds'])}" if it["bounds"] else "")
        if it["is_dyn_compatible"]:
            yield "is dyn compatible"
        required = []
        for item in map(self.index.get, it["items"]):
            yield from self.describe(item)
            kind, inner = variant(item["inner"])
            if not inner[{"function": "has_body", "assoc_const": "value", "assoc_type": "type"}[kind]]:
                required.append(item["name"])
        yield f"requires only {{{', '.join(sorted(required))}}}"
        yield from self.implementations(it["implementations"], names_type=True)

    def implementations(self, ids, names_type=False):
        for it in (self.index[item_id]["inner"]["impl"] for item_id in ids):
            items = [self.index[item_id] for item_id in it["items"]]
            generics = "" if it["is_synthetic"] else self.generics(it["generics"])
            target = self.type(it["for"])
            if not it["trait"]:
                scope = f"impl{generics} {target}: " if "<" in target else ""
                yield from (scope + fact for item in items for fact in self.describe(item))
            elif not (it["blanket_impl"] or it["is_negative"] or self.path(it["trait"]) in IGNORED_TRAITS):
                trait = self.path(it["trait"])
                is_plain = not names_type and "<" not in trait + target and "resolved_path" in it["for"]
                header = f"impl{generics} {trait}" + ("" if is_plain else f" for {target}")
                yield header
                types = (item for item in items if "assoc_type" in item["inner"])
                yield from (f"{header}: {fact}" for item in types for fact in self.describe(item))


def cargo(*arguments, **variables):
    command = ["cargo", *arguments, "--locked"]
    return subprocess.run(command, cwd=ROOT, env=os.environ | variables, stdout=subprocess.PIPE, check=True).stdout


def workspace_facts():
    """Returns the facts of each library. A crate with `publish = false` promises only what another re-exports."""
    metadata = json.loads(cargo("metadata", "--no-deps", "--format-version=1"))
    target = Path(metadata["target_directory"])
    # JSON output is unstable. Only rustdoc gets RUSTC_BOOTSTRAP, because build scripts would recompile everything.
    wrapper = target / "rustdoc-unstable"
    target.mkdir(exist_ok=True)
    wrapper.write_text('#!/bin/sh\nRUSTC_BOOTSTRAP=1 exec rustdoc "$@"\n')
    wrapper.chmod(0o755)
    cargo("doc", "--workspace", "--lib", "--no-deps", RUSTDOC=str(wrapper), RUSTDOCFLAGS=" ".join(JSON_OUTPUT))

    def libraries(packages):
        names = [it["name"] for package in packages for it in package["targets"] if "lib" in it["kind"]]
        return {name: json.loads((target / f"doc/{name}.json").read_bytes()) for name in names}

    hidden = [package for package in metadata["packages"] if package["publish"] == []]
    internal = libraries(package for package in hidden if package["name"].replace("-", "_") in FACADES)
    internal = {name: Crate(document) for name, document in internal.items()}
    published = libraries(package for package in metadata["packages"] if package not in hidden)
    return {name: Crate(document, internal).facts for name, document in published.items()}


def write_list(file, facts):
    lines, last = [], None
    for path, fact in sorted(facts):
        lines += [path] * (path != last) + [f"\t{fact}"]
        last = path
    file.write_text("\n".join(lines) + "\n")


def read_list(file):
    facts = set()
    for line in file.read_text().splitlines():
        if not line.startswith("\t"):
            path = line
        else:
            facts.add((path, line[1:]))
    return facts


if __name__ == "__main__":
    LISTS.mkdir(exist_ok=True)
    for crate, crate_facts in workspace_facts().items():
        write_list(LISTS / f"{crate}.txt", crate_facts)
