use kodiak_storage_api::Timestamp;

use super::rules::{Day, Expiry, Lifecycle, Subject};
use super::*;
use crate::store::BucketSetting;

const DAY: u64 = 86_400;

fn rules(rules: &[(&str, &str)]) -> Lifecycle {
    let rule =
        |(id, rest): &(&str, &str)| format!("<Rule><ID>{id}</ID><Status>Enabled</Status>{rest}</Rule>");
    let rules: String = rules.iter().map(rule).collect();
    parse(format!("<LifecycleConfiguration>{rules}</LifecycleConfiguration>").as_bytes()).unwrap()
}

#[test]
fn the_earliest_matching_rule_expires_an_object_at_the_next_midnight() {
    let lifecycle = rules(&[
        ("all", "<Filter/><Expiration><Days>30</Days></Expiration>"),
        ("logs", "<Prefix>logs/</Prefix><Expiration><Days> 3 </Days></Expiration>"),
    ]);
    let written = Timestamp::from_micros((100 * DAY + 37_800) * 1_000_000, 0);
    let expiry = |key| lifecycle.current(Subject { key, size: Some(1), tags: Some("") }, written, Day(DAY));
    assert_eq!(expiry("logs/a"), Some(Expiry { at: 104 * DAY, rule: "logs" }));
    assert_eq!(expiry("log"), Some(Expiry { at: 131 * DAY, rule: "all" }));
}

#[test]
fn only_disjoint_prefixes_are_listed() {
    let action = "<Expiration><Days>1</Days></Expiration>";
    let [a, b, c] = ["tmp/x", "logs/", "tmp/"].map(|prefix| format!("<Prefix>{prefix}</Prefix>{action}"));
    assert_eq!(rules(&[("a", &a), ("b", &b), ("c", &c)]).prefixes(|_| true), ["logs/", "tmp/"]);
}

#[test]
fn the_stored_form_stays_readable() {
    let stored = r#"{"rules":[{"id":"a","enabled":true,"filter":{"form":"and","prefix":"p","tags":[["k","v"],["l",""]],"larger_than":1},"expiration":{"date":86400},"noncurrent":{"days":2,"retained":3}}]}"#;
    let lifecycle = rules(&[(
        "a",
        "<Filter><And><Tag><Key>k</Key><Value>v</Value></Tag><Prefix>p</Prefix><Tag><Key>l</Key><Value/></Tag>\
         <ObjectSizeGreaterThan>1</ObjectSizeGreaterThan></And></Filter><Expiration><Date>1970-01-02</Date></Expiration>\
         <NoncurrentVersionExpiration><NoncurrentDays>2</NoncurrentDays>\
         <NewerNoncurrentVersions>3</NewerNoncurrentVersions></NoncurrentVersionExpiration>",
    )]);
    assert_eq!(Lifecycle::decode(stored), Ok(lifecycle));
}

#[test]
fn a_misspelt_or_bare_filter_does_not_select_everything() {
    for filter in ["<Filter><prefix>a</prefix></Filter>", "<Filter>logs/</Filter>", "<Filter/><Filter/>"] {
        let rule =
            format!("<Rule><Status>Enabled</Status>{filter}<Expiration><Days>1</Days></Expiration></Rule>");
        let document = format!("<LifecycleConfiguration>{rule}</LifecycleConfiguration>");
        assert_eq!(parse(document.as_bytes()).unwrap_err().code, "MalformedXML", "{filter}");
    }
}

fn parse_filter(filter: &str) -> Result<Lifecycle, &'static str> {
    let rule = format!(
        "<Rule><Status>Enabled</Status><Filter>{filter}</Filter><Expiration><Days>1</Days></Expiration></Rule>"
    );
    parse(format!("<LifecycleConfiguration>{rule}</LifecycleConfiguration>").as_bytes())
        .map_err(|error| error.code)
}

#[test]
fn and_needs_at_least_one_condition() {
    for filter in ["<And/>", "<And>\n</And>"] {
        assert_eq!(parse_filter(filter), Err("MalformedXML"), "{filter}");
    }
    for condition in [
        "<Prefix>logs/</Prefix>",
        "<Prefix/>",
        "<Tag><Key>k</Key><Value>v</Value></Tag>",
        "<ObjectSizeGreaterThan>1</ObjectSizeGreaterThan>",
        "<ObjectSizeLessThan>1</ObjectSizeLessThan>",
    ] {
        assert!(parse_filter(&format!("<And>{condition}</And>")).is_ok(), "{condition}");
    }
}

#[test]
fn a_stored_empty_and_is_returned_as_an_empty_filter() {
    let stored = r#"{"rules":[{"id":"a","enabled":true,"filter":{"form":"and"},"expiration":{"days":1}}]}"#;
    let mut xml = Xml::root("LifecycleConfiguration");
    render::rule(&mut xml, &Lifecycle::decode(stored).unwrap().rules[0]);
    xml.close("LifecycleConfiguration");
    let expected = rules(&[("a", "<Filter/><Expiration><Days>1</Days></Expiration>")]);
    assert_eq!(parse(xml.finish().as_bytes()), Ok(expected));
}

#[test]
fn a_prefix_in_an_attribute_is_refused() {
    assert_eq!(parse_filter("<Prefix value='logs/'/>"), Err("MalformedXML"));
}

#[test]
fn the_latest_transition_that_is_due_decides_the_class() {
    let after = |days, class| {
        format!("<Transition><Days>{days}</Days><StorageClass>{class}</StorageClass></Transition>")
    };
    let lifecycle = rules(&[
        ("all", &format!("<Filter/>{}{}", after(90, "COLD"), after(0, "WARM"))),
        (
            "tagged",
            &format!("<Filter><Tag><Key>k</Key><Value>v</Value></Tag></Filter>{}", after(30, "TAGGED")),
        ),
        (
            "small",
            &format!("<Filter><ObjectSizeLessThan>10</ObjectSizeLessThan></Filter>{}", after(1, "SMALL")),
        ),
    ]);
    let age = transition::Age::Current { written: Timestamp::from_micros(DAY * 1_000_000 / 2, 0) };
    let classes = |size, tags, day| {
        lifecycle.due_classes(Subject { key: "k", size: Some(size), tags }, age, Day(DAY), day * DAY)
    };

    let large = 128 << 10;
    assert_eq!(classes(large, Some(""), 0), [""; 0]);
    assert_eq!(classes(large, Some(""), 90), ["WARM"]);
    assert_eq!(classes(large, Some("k=v"), 90), ["TAGGED"]);
    assert_eq!(classes(large, None, 90), ["WARM", "TAGGED"]);
    assert_eq!(classes(large, None, 91), ["COLD"]);
    assert_eq!(classes(large - 1, None, 91), [""; 0]);
    assert_eq!(classes(9, None, 91), ["SMALL"]);
}
