//! Filters, sort keys and markers on both databases.

use super::*;
use crate::clock::Timestamp;
use crate::db::{Database, Migration, execute};
use crate::testing::on_each_database;
use crate::{record, values};

record! {
    #[derive(Clone, Debug)]
    struct Thing in "things" {
        id: String,
        name: Option<String>,
        enabled: bool,
        size: Option<i64>,
        created_at: Timestamp,
    }
}

const FILTERS: &[Filter] = &[
    Filter::text("name"),
    Filter::flag("enabled"),
    Filter::number("size"),
    Filter::integer("bytes").column("size"),
    Filter::number("length").column("LENGTH(name)"),
    Filter::time("created_at"),
];
const TABLES: &[Migration] = &[Migration {
    version: 1,
    sql: "CREATE TABLE things (
              id TEXT PRIMARY KEY, name TEXT, enabled BIGINT NOT NULL, size BIGINT, created_at BIGINT NOT NULL
          );
          CREATE INDEX things_by_age ON things (created_at, id);",
}];
const NAMES: [Option<&str>; 4] = [Some("Zoo"), Some("zoo"), None, Some("a%b")];

/// Stores `a` to `d`, created on 1 to 4 January 1970. Only `b` is disabled, and `d` has no size.
async fn fill(database: &Database, names: [Option<&str>; 4]) {
    database.migrate("things", TABLES).await.unwrap();
    let mut db = database.write().await.unwrap();
    for ((id, name), day) in ["a", "b", "c", "d"].into_iter().zip(names).zip(0_i64..) {
        let sql = "INSERT INTO things (id, name, enabled, size, created_at) VALUES ($1, $2, $3, $4, $5)";
        let size = (id != "d").then_some(day);
        execute(&mut db, sql, values![id, name, id != "b", size, day * 86_400_000_000]).await.unwrap();
    }
    db.commit().await.unwrap();
}

fn parse(query: &str) -> Query {
    let escaped = utf8_percent_encode(query, percent_encoding::CONTROLS);
    let uri = format!("/?{escaped}").parse().unwrap();
    Query(axum::extract::Query::try_from_uri(&uri).unwrap().0)
}

async fn ids(database: &Database, manner: Manner, query: &str) -> Result<String> {
    let mut db = database.read().await?;
    let page = parse(query).page_as(manner, Select::<Thing>::new(), FILTERS, &mut db).await?;
    let ids: String = page.items.iter().map(|thing| thing.id.as_str()).collect();
    Ok(ids + page.next.as_deref().unwrap_or(""))
}

#[tokio::test]
async fn filters_narrow_the_list() {
    on_each_database(async |database| {
        fill(&database, NAMES).await;
        for (query, expected) in [
            ("", "abcd"),
            ("unknown=1&unknown__suffix=1", "abcd"),
            ("name=zoo", "b"),
            ("name=zoo&name=Zoo", ""),
            ("name__contains=oo", "ab"),
            ("name__contains=%25", "d"),
            ("name__icontains=ZO", "ab"),
            ("name__startswith=z", "b"),
            ("name__iendswith=OO", "ab"),
            ("name__endswith=longer-than-the-name", ""),
            ("enabled", "acd"),
            ("enabled=False", "b"),
            ("enabled=n", "b"),
            ("size=2", "c"),
            ("bytes=large", ""),
            ("created_at=1970-01-02", "b"),
            ("created_at=1970-01-02T01:00:00+01:00", "b"),
            ("created_at=neq:1970-01-02%2000:00", "acd"),
            ("created_at=gt:1970-01-01,lte:1970-01-03T00:00:00Z", "bc"),
            ("created_at=gte:1970-01-02&created_at=lt:1970-01-03", "b"),
        ] {
            assert_eq!(ids(&database, KEYSTONE, query).await.unwrap(), expected, "{query}");
        }
    })
    .await;
}

#[tokio::test]
async fn case_is_ignored_beyond_ascii() {
    on_each_database(async |database| {
        let long: String = ('А'..='Я').chain('Ա'..='Ֆ').chain('Ⰰ'..='Ⱞ').collect();
        fill(&database, [Some("Ärger"), Some("KEIN äRGER"), Some("Οδός"), Some(&long)]).await;
        for (query, expected) in [
            ("name__icontains=Ärger", "ab"),
            ("name__icontains=ärger", "ab"),
            ("name__contains=Är", "a"),
            ("name__icontains=arger", ""),
            ("name__istartswith=äR", "a"),
            ("name__iendswith=ΔΌΣ", "c"),
            ("name__iexact=οδός", "c"),
            (format!("name__icontains={}", long.to_lowercase()).as_str(), "d"),
        ] {
            assert_eq!(ids(&database, KEYSTONE, query).await.unwrap(), expected, "{query}");
        }
    })
    .await;
}

#[tokio::test]
async fn lists_are_sorted_and_continued() {
    on_each_database(async |database| {
        fill(&database, [Some("yak"), Some("zebra"), None, Some("ox")]).await;
        for (manner, query, expected) in [
            (KEYSTONE, "enabled=1&limit=2", "acenabled=1&limit=2&marker=c"),
            (KEYSTONE, "enabled=1&limit=2&limit=2&marker=c", "d"),
            (KEYSTONE, "sort=enabled:desc,name", "cdab"),
            (KEYSTONE, "sort_key=enabled&sort_dir=desc&sort_key=name&marker=c", "dab"),
            (KEYSTONE, "sort_key=enabled&sort_dir=desc&sort_key=name&marker=d", "ab"),
            (KEYSTONE, "sort_key=size&marker=d", "abc"),
            (KEYSTONE, "sort_key=length", "cdab"),
            (KEYSTONE, "sort_key=length&marker=d", "ab"),
            (KEYSTONE, "sort_dir=desc&marker=c", "ba"),
            (CINDER, "", "dcba"),
            (CINDER, "sort_dir=asc", "abcd"),
            (CINDER, "sort=enabled:asc", "bacd"),
        ] {
            assert_eq!(ids(&database, manner, query).await.unwrap(), expected, "{query}");
        }
    })
    .await;
}

#[tokio::test]
async fn unusable_input_is_refused_by_name() {
    on_each_database(async |database| {
        fill(&database, NAMES).await;
        let letters: String = ('Ā'..='ԯ').collect();
        for (query, named) in [
            ("limit=0", "limit"),
            ("limit=x", "limit"),
            ("limit=1&limit=2", "limit"),
            ("marker=x", "marker x"),
            ("marker=a&marker=b", "marker"),
            ("sort_key=id%3B", "id;"),
            ("sort=name:up", "up"),
            ("sort_dir=up", "up"),
            ("sort_dir=asc&sort_dir=desc", "sort_dir=desc"),
            ("sort=name&sort_dir=desc", "sort_dir=desc"),
            ("sort_key=name&sort_dir=asc&sort_dir=desc", "sort_dir=desc"),
            ("sort=name,name,name,name,name,name,name,name,size", "at most 8"),
            ("name__like=z", "name__like"),
            ("name__in=z", "name__in"),
            ("size__gt=1", "size__gt"),
            ("size=large", "size"),
            ("enabled=maybe", "enabled"),
            ("created_at=yesterday", "created_at"),
            ("created_at=after:1970-01-01", "created_at"),
            (format!("name__icontains={letters}").as_str(), "name__icontains"),
        ] {
            let found = ids(&database, KEYSTONE, query).await;
            assert!(
                matches!(&found, Err(Error::Invalid(text)) if text.contains(named)),
                "{query}: {found:?}"
            );
        }
    })
    .await;
}

#[tokio::test]
async fn nul_is_the_clients_error_where_the_database_rejects_it() {
    on_each_database(async |database| {
        fill(&database, NAMES).await;
        match ids(&database, KEYSTONE, "name=a%00").await {
            Ok(found) => assert!(found.is_empty() && database.postgres().is_none()),
            Err(error) => {
                assert!(matches!(&error, Error::Invalid(text) if text.contains("NUL")), "{error:?}")
            }
        }
    })
    .await;
}

#[tokio::test]
async fn a_marker_seeks_in_the_index_in_both_directions() {
    on_each_database(async |database| {
        fill(&database, NAMES).await;
        for query in ["marker=b", "marker=b&sort_dir=asc", "marker=b&sort=created_at:asc"] {
            let mut db = database.read().await.unwrap();
            let select =
                parse(query).ordered(CINDER, Select::<Thing>::new(), FILTERS, &mut db).await.unwrap();
            drop(db);
            let plan = select.limit(20).plan(&database).await.unwrap();
            let seeks = plan.contains("SEARCH") || plan.contains("Index Cond");
            let sorts = plan.contains("TEMP B-TREE") || plan.contains("Sort");
            assert!(plan.contains("things_by_age") && seeks && !sorts, "{query}: {plan}");
        }
    })
    .await;
}

#[test]
fn a_boolean_parameter_is_parsed_strictly() {
    let force = |query| parse(query).boolean("force").ok();
    assert_eq!(force("other=1"), Some(None));
    assert_eq!(force("force"), Some(Some(true)));
    assert_eq!(force("force=False"), Some(Some(false)));
    assert_eq!(force("force=maybe"), None);
    assert_eq!(force("force=true&force=false"), None);
}
