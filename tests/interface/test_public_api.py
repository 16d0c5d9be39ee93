"""No public Rust item of the last release disappears or changes. Only `make public-api` runs this file."""

import json
import os
import re
import subprocess

import pytest
from public_api import JSON_OUTPUT, LISTS, Crate, read_list, workspace_facts, write_list

BREAKING = {
    "removed function": ("pub fn f() {}", ""),
    "removed method": ("pub struct S; impl S { pub fn f(&self) {} }", "pub struct S;"),
    "removed re-export": ("mod m { pub struct S; } pub use m::S;", "mod m { pub struct S; }"),
    "removed derive": ("#[derive(Clone)] pub struct S;", "pub struct S;"),
    "parameter type": ("pub fn f(_: u32) {}", "pub fn f(_: u64) {}"),
    "new parameter": ("pub fn f() {}", "pub fn f(_: bool) {}"),
    "return type": ("pub fn f() -> Option<u8> { None }", "pub fn f() -> Option<i8> { None }"),
    "async": ("pub fn f() {}", "pub async fn f() {}"),
    "new bound": ("pub fn f<T>(_: T) {}", "pub fn f<T: Send>(_: T) {}"),
    "field type": ("pub struct S { pub a: u8, b: u8 }", "pub struct S { pub a: i8, b: u8 }"),
    "new public field": ("pub struct S { pub a: u8 }", "pub struct S { pub a: u8, pub b: u8 }"),
    "first private field": ("pub struct S { pub a: u8 }", "pub struct S { pub a: u8, b: u8 }"),
    "new variant": ("pub enum E { A }", "pub enum E { A, B }"),
    "new field of a variant": ("pub enum E { A { a: u8 } }", "pub enum E { A { a: u8, b: u8 } }"),
    "new non_exhaustive": ("pub enum E { A }", "#[non_exhaustive] pub enum E { A }"),
    "new required method": ("pub trait T {}", "pub trait T { fn f(&self); }"),
    "no longer Send": ("pub struct S(u8);", "pub struct S(std::rc::Rc<u8>);"),
}
COMPATIBLE = {
    "new items": ("pub struct S;", "#[derive(Debug)] pub struct S; impl S { pub fn f() {} } pub fn g() {}"),
    "parameter name": ("pub fn f(_a: u8) {}", "pub const fn f(_b: u8) {}"),
    "moved": ("pub struct S; pub fn f(_: S) {}", "mod m { pub struct S; } pub use m::*; pub fn f(_: S) {}"),
    "never type": ("pub fn f(_: std::convert::Infallible) {}", "pub fn f(_: !) {}"),
    "private field": ("pub struct S { a: u8 }", "pub struct S { a: u8, pub b: u8 }"),
    "open struct": ("#[non_exhaustive] pub struct S {}", "#[non_exhaustive] pub struct S { pub a: u8 }"),
    "open enum": ("#[non_exhaustive] pub enum E { A }", "#[non_exhaustive] pub enum E { A, B }"),
    "provided method": ("pub trait T {}", "pub trait T { fn f(&self) {} }"),
}


def facts_of(source, folder):
    command = ["rustdoc", "-", "--crate-name=example", "--edition=2024", *JSON_OUTPUT, "--out-dir", folder]
    subprocess.run(command, input=source.encode(), env=os.environ | {"RUSTC_BOOTSTRAP": "1"}, check=True)
    return Crate(json.loads((folder / "example.json").read_bytes())).facts


@pytest.mark.parametrize("change", BREAKING | COMPATIBLE)
def test_only_breaking_changes_are_noticed(change, tmp_path):
    before, after = (facts_of(source, tmp_path) for source in (BREAKING | COMPATIBLE)[change])
    write_list(tmp_path / "list", before)
    assert bool(read_list(tmp_path / "list") - after) == (change in BREAKING)


def by_public_name(facts):
    """A constant can be re-exported under another name, and callers see only that one."""
    return {
        (path, re.sub(r"^const \w+:", "const:", fact) if path.rpartition("::")[2].isupper() else fact)
        for path, fact in facts
    }


def test_released_items():
    released = set().union(*map(read_list, LISTS.glob("*.txt")))
    assert released, f"{LISTS} has no lists"
    current = set().union(*workspace_facts().values())
    lost = [f"{path}: {fact}" for path, fact in sorted(by_public_name(released) - by_public_name(current))]
    assert not lost, "\n".join(["released, but no longer true:", *lost])
