use serde_json::{Value, json};

use super::parse;

/// The required keys, on the first four lines.
const REQUIRED: &str = r#"cluster = { node = "n", placement_key = "key" }
proxy.listen = "127.0.0.1:0"
storage.devices = []

"#;

/// The value that the settings hold after `key = literal`.
fn parsed(key: &str, literal: &str) -> Value {
    let settings = parse(&format!("{REQUIRED}{key} = {literal}\n")).unwrap();
    json!(settings).pointer(&format!("/{}", key.replace('.', "/"))).unwrap().clone()
}

fn error(lines: &str) -> String {
    format!("{:#}", parse(&format!("{REQUIRED}{lines}\n")).unwrap_err())
}

#[test]
fn values_are_converted_to_the_unit_of_their_key() {
    let cases: [(&str, &str, i64); 16] = [
        ("storage.index_cache", "128MiB", 128 << 20),
        ("storage.index_cache", " 1.5 gib ", 3 << 29),
        ("storage.index_cache", "128Mi", 128 << 20),
        ("storage.index_cache", "1.1GB", 1_100_000_000),
        ("storage.reserve", "9007199254740993B", 9_007_199_254_740_993),
        ("storage.repair.rate", "64MiB/s", 64 << 20),
        ("storage.repair.rate", "64MiB", 64 << 20),
        ("identity.passwords.memory", "64MiB", 65_536),
        ("compute.reserved_memory", "2GiB", 2048),
        ("image.quotas.image_size_total", "-1", -1),
        ("proxy.server.slow_request_ms", "1.5s", 1500),
        ("proxy.server.slow_request_ms", "250", 250),
        ("volume.server.drain", "2m", 120),
        ("identity.token_life", "1h 30m", 5400),
        ("queue.keep", "2w", 14),
        ("queue.keep", "48 hours", 2),
    ];
    for (key, text, expected) in cases {
        assert_eq!(parsed(key, &format!("\"{text}\"")), json!(expected), "{key} = {text}");
        assert_eq!(parsed(key, &expected.to_string()), json!(expected), "{key} = {expected}");
    }
}

#[test]
fn keys_of_named_tables_are_converted() {
    let backend = parsed("volume.backend.big", r#"{ driver = "object", capacity = "2TiB" }"#);
    assert_eq!(backend["capacity"], 2048);
    let text = format!("{REQUIRED}[identity.directories.\"example.org\"]\nrefresh = '5m'\n");
    assert_eq!(parse(&text).unwrap().identity.unwrap().directories["example.org"].refresh, 300);
}

#[test]
fn other_strings_are_left_alone() {
    assert_eq!(parsed("proxy.s3.region", "\"30s\""), "30s");
    let backend = r#"{ driver = "cinderlib", python = "p", state = "s", options = { capacity = "1GiB" } }"#;
    assert_eq!(parsed("volume.backend.san", backend)["options"]["capacity"], "1GiB");
}

#[test]
fn addresses_may_have_host_names() {
    assert_eq!(parsed("metrics.listen", "\"localhost:9100\""), "127.0.0.1:9100");
    assert_eq!(parsed("compute.console.listen", "\"localhost:0\""), "127.0.0.1:0");
    assert_eq!(parsed("image.nbd", "\"[::1]:10809\""), "[::1]:10809");
}

#[test]
fn a_rejected_value_is_named_with_its_key_and_line() {
    for (line, reason) in [
        (r#"storage.index_cache = "30s""#, "expected a size"),
        (r#"storage.index_cache = "1,5GiB""#, "expected a size"),
        (r#"storage.index_cache = "1.2.3GiB""#, "expected a size"),
        (r#"storage.index_cache = "-1MiB""#, "expected a size"),
        (r#"storage.index_cache = "64MiB/s""#, "expected a size"),
        (r#"storage.index_cache = """#, "expected a size"),
        (r#"storage.index_cache = "128m""#, "Write MiB for powers of 1024, or MB"),
        (r#"storage.index_cache = "0.3KiB""#, "whole number of bytes. The nearest values are 307 and 308"),
        (r#"storage.index_cache = "99EiB""#, "too large"),
        (r#"storage.repair.rate = "100Mb/s""#, "Mb means bits"),
        (r#"compute.reserved_memory = "1GB""#, "whole number of MiB. The nearest values are 953 and 954"),
        (r#"identity.passwords.memory = "4TiB""#, "out of range"),
        (r#"queue.lease = "128MiB""#, "expected a duration"),
        (r#"queue.lease = "1 30s""#, "expected a duration"),
        (r#"queue.lease = "5M""#, "months and years vary"),
        (r#"queue.lease = "1500ms""#, "whole number of seconds"),
        (r#"queue.keep = "36h""#, "whole number of days"),
        (r#"network.reconcile_every = "0s""#, "expected a nonzero"),
        ("queue.lease = -1", "out of range"),
        ("queue.lease = 1.5", "invalid type: floating point"),
        ("queue.lease = 30s", "in double quotes"),
        ("storage.index_cache = 128MiB", "in double quotes"),
        (r#"metrics.listen = "localhost""#, "expected HOST:PORT"),
        (r#"metrics.listen = "localhost:99999""#, "the port must be"),
    ] {
        let error = error(line);
        assert!(error.starts_with(&format!("line 5: {line}: ")) && error.contains(reason), "{error}");
    }
}

#[test]
fn other_errors_keep_their_line_after_converted_values() {
    let before = "[queue]\nlease = \"\"\"\n2m\"\"\"\n";
    for (lines, start) in [
        ("leese = 1", "line 8: queue.leese: unknown field `leese`, expected one of `lease`"),
        ("limit = \"1KiB\"", "line 8: queue.limit: invalid type: string, expected "),
        ("[[user]]\naccount = \"a\"", "line 8: user: missing field `name`"),
        ("lease = 1", "line 8: invalid TOML: duplicate key"),
    ] {
        let error = error(&format!("{before}{lines}"));
        assert!(error.starts_with(start), "{error}");
    }
    assert_eq!(parse("").unwrap_err().to_string(), "missing field `cluster`");
}

#[test]
fn errors_do_not_reveal_secrets() {
    for lines in [
        r#"database.url = "postgres://kodiak:73519@db/kodiak"#,
        r#"database.url = postgres://kodiak:73519@db/kodiak"#,
        r#"database.uri = "postgres://kodiak:73519@db/kodiak""#,
        r#"database = "postgres://kodiak:73519@db/kodiak""#,
        r#"database = "a, expected 73519""#,
        r#"metrics.listen = "http://kodiak:73519@localhost:80""#,
        r#"user = [{ account = "a", name = "n", key = 73519 }]"#,
        r#"user = [{ account = "a", name = "n", key = "73519", admin = "yes" }]"#,
        r#"proxy.keystone = { url = "u", user = "u", password = "73519", remember = "1MiB" }"#,
        r#"proxy.keystone = { remember = '10s, password = "73519" }"#,
        r#"chunks.store.s3 = { kind = "s3", secret_key = 73519 }"#,
    ] {
        let error = error(lines);
        assert!(error.starts_with("line 5: ") && !error.contains("73519"), "{error}");
    }
    let error = error("queue.lease = \"\"\"30s\n# The password is 73519.");
    assert!(!error.contains("73519"), "{error}");
}
