//! Every filter and sort key of every list takes effect or is refused.
//!
//! Each list has the entries `a` and `b` in Alice's project, and a copy `z` of `a` in Bob's. `a` is older than `b` and
//! has the greater value in every other column, so no sort key gives the order of the id or the creation time.

use http::Method;
use kodiak_service::db::{AssertSqlSafe, Database, execute};
use kodiak_service::testing::on_each_database;
use kodiak_service::values;
use serde_json::Value;

use crate::cloud::{ADMIN, ALICE, Cloud, DOMAIN_READER, READER, SYSTEM_ADMIN};

/// A table, and its columns as `name=a|b` or `name=both`. `DAY` is that many days after 1970-01-01.
const ROWS: &[(&str, &str)] = &[
    (
        "volumes",
        r#"user_id='y'|'x' name='yy'|'xx' description='y'|'x' size=2|1 status='in-use'|'error' availability_zone='y'|'x'
        volume_type_id='a'|'0' host='y@b#p'|'x@b#p' snapshot_id='y'|NULL source_volid='y'|NULL group_id='y'|NULL
        readonly=1|0 bootable=1|0 multiattach=1|0 exported=0 metadata='{"k":"it''s","l":"1"}'|'{"k":"x","l":"1"}'
        image_metadata='{"k":"y"}'|'{}' migration_status='y'|NULL sealed_key='y'|NULL updated_at=5DAY|4DAY"#,
    ),
    (
        "volume_snapshots",
        r#"user_id='y'|'x' name='yy'|'xx' description='y'|'x' size=2|1 status='error'|'available' volume_id='a'|'0'
        host='y@b#p'|'x@b#p' group_snapshot_id='y'|NULL metadata='{"k":"y"}'|'{}' sealed_key='y'|NULL
        updated_at=5DAY|4DAY"#,
    ),
    (
        "volume_backups",
        r#"user_id='y'|'x' name='yy'|'xx' description='y'|'x' size=2|1 status='error'|'available' volume_id='y'|'x'
        snapshot_id='y'|NULL incremental=1|0 availability_zone='y'|'x' host='y@b'|'x@b' container='y'|'x' source='{}'
        metadata='{"k":"y"}'|'{}' sealed_key='y'|NULL data_timestamp=5DAY|4DAY updated_at=5DAY|4DAY"#,
    ),
    (
        "volume_attachments",
        "volume_id='a'|'0' instance_id='y'|'x' host='y'|'x' mountpoint='y'|'x' status='attached'|'reserved'
        mode='rw'|'ro' attached_at=5DAY|NULL",
    ),
    (
        "volume_messages",
        "event_id='y'|'x' user_message='' resource_type='VOLUME_SNAPSHOT'|'VOLUME' resource_id='y'|'x'
        request_id='y'|'x' expires_at=90001DAY|90000DAY",
    ),
    (
        "volume_groups",
        "user_id='y'|'x' name='yy'|'xx' description='y'|'x' status='error'|'available' availability_zone='y'|'x'
        host='y@b#p'|'x@b#p' group_type_id='y'|'x' volume_types='[]' group_snapshot_id='y'|NULL source_group_id='y'|NULL",
    ),
    (
        "volume_group_snapshots",
        "user_id='y'|'x' name='yy'|'xx' description='y'|'x' status='error'|'available' group_id='y'|'x'
        group_type_id='y'|'x'",
    ),
    ("volume_transfers", "volume_id='y'|'x' name='yy'|'xx' auth_hash='' no_snapshots=1|0 accepted=0"),
];
/// The same for what belongs to no project.
const SHARED_ROWS: &[(&str, &str)] = &[
    (
        "volume_types",
        r#"name='yy'|'xx' description='y'|'x' is_public=1 extra_specs='{"multiattach":"y"}'|'{}'"#,
    ),
    ("volume_group_types", "name='yy'|'xx' description='y'|'x' is_public=1 group_specs='{}'"),
    ("volume_qos_specs", "name='yy'|'xx' consumer='front-end'|'both' specs='{}'"),
];

struct List {
    paths: &'static [&'static str],
    /// The microversion that introduced it.
    since: u16,
    /// Each finds only `a`.
    filters: &'static [&'static str],
    /// Each sorts `b` before `a`.
    sort_keys: &'static str,
}

const NAMED: &str = "name=yy display_name=yy name~=Y";
const DESCRIBED: &str = "description=y display_description=y description~=Y user_id=y";
const STORED: &str = "size=2 updated_at=gte:1970-01-06T00:00:00 host=y host=y@b encrypted=true";

const LISTS: &[List] = &[
    List {
        paths: &["volumes", "volumes/detail"],
        since: 0,
        filters: &[
            NAMED,
            DESCRIBED,
            STORED,
            "status=in-use availability_zone=y migration_status=y snapshot_id=y source_volid=y group_id=y
            consistencygroup_id=y volume_type_id=a volume_type=a volume_type=yy bootable=True multiattach=true
            host=y@b%23p attach_status=attached metadata={'k':%22it's%22,'l':'1'} glance_metadata={%22k%22:%22y%22}",
        ],
        sort_keys: "name display_name description status size availability_zone bootable updated_at user_id host
            volume_type_id multiattach migration_status snapshot_id source_volid group_id",
    },
    List {
        paths: &["snapshots", "snapshots/detail"],
        since: 0,
        filters: &[
            NAMED,
            DESCRIBED,
            STORED,
            "status=error volume_id=a volume_size=2 group_snapshot_id=y cgsnapshot_id=y availability_zone=y
            volume_type_id=a metadata={'k':'y'}",
        ],
        sort_keys: "name display_name description status size volume_size volume_id updated_at user_id",
    },
    List {
        paths: &["backups", "backups/detail"],
        since: 0,
        filters: &[
            NAMED,
            DESCRIBED,
            STORED,
            "status=error volume_id=y snapshot_id=y container=y availability_zone=y is_incremental=true
            metadata={'k':'y'} data_timestamp=gte:1970-01-06",
        ],
        sort_keys: "name display_name status size availability_zone volume_id container data_timestamp updated_at",
    },
    List {
        paths: &["attachments", "attachments/detail"],
        since: 27,
        filters: &["volume_id=a status=attached attach_status=attached instance_id=y instance_uuid=y attach_mode=rw
            mountpoint=y attached_host=y attach_time=gte:1970-01-06"],
        sort_keys: "volume_id instance_id attach_mode attach_time",
    },
    List {
        paths: &["messages"],
        since: 3,
        filters: &["resource_uuid=y resource_type=VOLUME_SNAPSHOT resource_type=volume_snapshot event_id=y request_id=y"],
        sort_keys: "resource_uuid resource_type event_id request_id guaranteed_until expires_at",
    },
    List {
        paths: &["groups", "groups/detail", "consistencygroups", "consistencygroups/detail"],
        since: 13,
        filters: &[
            NAMED,
            DESCRIBED,
            "status=error availability_zone=y group_type=y group_type_id=y group_snapshot_id=y source_group_id=y host=y",
        ],
        sort_keys: "name description status availability_zone group_type_id",
    },
    List {
        paths: &["group_snapshots", "group_snapshots/detail", "cgsnapshots", "cgsnapshots/detail"],
        since: 14,
        filters: &[NAMED, DESCRIBED, "status=error group_id=y consistencygroup_id=y group_type_id=y"],
        sort_keys: "name description status group_id group_type_id",
    },
    List {
        paths: &["volume-transfers", "volume-transfers/detail", "os-volume-transfer", "os-volume-transfer/detail"],
        since: 0,
        filters: &[NAMED, "volume_id=y no_snapshots=true"],
        sort_keys: "name display_name volume_id",
    },
];
const SHARED_LISTS: &[List] = &[
    List {
        paths: &["types"],
        since: 0,
        filters: &[NAMED, "description=y extra_specs={'multiattach':'y'}"],
        sort_keys: "name description",
    },
    List {
        paths: &["group_types"],
        since: 11,
        filters: &[NAMED, "description=y"],
        sort_keys: "name description",
    },
    List {
        paths: &["qos-specs"],
        since: 0,
        filters: &[NAMED, "consumer=front-end"],
        sort_keys: "name consumer",
    },
];

/// A caller, a request, and the entries or the status. `?` is an entry that the service made itself.
const SPECIAL: &[(&str, &str, &str)] = &[
    (ADMIN, "volumes?all_tenants=1&host=y@", ""),
    (ADMIN, "volumes?all_tenants=1&encrypted=false", "b"),
    (ADMIN, "volumes?all_tenants=1&attach_status=detached", "bz"),
    (ADMIN, "volumes?all_tenants=1&cluster_name=c", ""),
    (ADMIN, "volumes?all_tenants=1&provider_id=", ""),
    (ADMIN, "volumes?all_tenants=1&replication_status=enabled", ""),
    (ADMIN, "volumes?all_tenants=1&usr_id=y", "400"),
    (ADMIN, "volumes?all_tenants=1&size~=2", "400"),
    (ADMIN, "volumes?all_tenants=1&multiattach=perhaps", "400"),
    (ADMIN, "volumes?all_tenants=n", ""),
    (ADMIN, "volumes?all_tenants=perhaps", "400"),
    (ADMIN, "volumes?all_tenants=1&sort=project_id:desc,id:asc", "zab"),
    (ALICE, "3.0 volumes?sort=host", "400"),
    (ALICE, "3.0 volumes?host=y", "400"),
    (ALICE, "3.27 attachments?attached_host=y", "400"),
    (ALICE, "volumes?user_id=y", "400"),
    (ALICE, "volumes?project_id=b0b", "400"),
    (ALICE, "3.0 volumes?undocumented=1", "ba"),
    (ALICE, "volumes?sort=metadata", "400"),
    (ALICE, "volumes?metadata=k", "400"),
    (ALICE, "volumes?metadata={'readonly':'False','l':'1'}", "b"),
    (ALICE, "volumes?metadata={'attached_mode':'rw','l':'1'}", "a"),
    (ALICE, "volumes?metadata={'l':'1'}&metadata={'k':'x'}", "b"),
    (ALICE, "volumes?created_at=yesterday", "400"),
    (ALICE, "volumes?consumes_quota=true", "ba"),
    (ALICE, "volumes?consumes_quota=false", ""),
    (ALICE, "volumes?consumes_quota=perhaps", "400"),
    (ALICE, "snapshots?consumes_quota=false", ""),
    (ALICE, "snapshots?availability_zone=y", "a"),
    (ALICE, "messages?message_level=ERROR", "ba"),
    (ALICE, "messages?message_level=INFO", ""),
    (ALICE, "3.58 volume-transfers", "ab"),
    (ALICE, "3.58 volume-transfers?sort=id:desc", "ba"),
    (ALICE, "volume-transfers?bootable=1", "ba"),
    (ADMIN, "volume-transfers?all_tenants=1&source_project_id=b0b", "z"),
    (ADMIN, "types", "?ba"),
    (ADMIN, "types?is_public=None", "?qpba"),
    (ADMIN, "types?is_public=false", "qp"),
    (ADMIN, "types?is_public=perhaps", "400"),
    (ALICE, "types?is_public=None", "?pba"),
    (ALICE, "types?is_public=true", "?ba"),
    (ALICE, "types?is_public=false", "p"),
    (ALICE, "types?marker=q", "404"),
    (ADMIN, "group_types", "ba"),
    (ADMIN, "group_types?is_public=None", "qba"),
    (ADMIN, "group_types?is_public=false", "q"),
    (ALICE, "group_types?is_public=None", "ba"),
    (ALICE, "group_types?is_public=false", ""),
];
/// Private types: Alice's project may use `p`.
const PRIVATE: [&str; 3] = [
    "INSERT INTO volume_types (id, name, is_public, extra_specs, created_at)
        VALUES ('p', 'p', 0, '{}', 300000000000), ('q', 'q', 0, '{}', 400000000000)",
    "INSERT INTO volume_type_access VALUES ('p', 'a11ce')",
    "INSERT INTO volume_group_types (id, name, is_public, group_specs, created_at) VALUES ('q', 'q', 0, '{}', 400000000000)",
];

/// A request of an administrator for a list without ids, and its length or the status.
const LENGTHS: &[(&str, &str)] = &[
    ("os-services", "3"),
    ("os-services?binary=cinder-volume", "1"),
    ("os-services?service=cinder-volume", "1"),
    ("os-services?host=local@file&binary=cinder-volume", "1"),
    ("os-services?host=other", "0"),
    ("os-hosts?zone=nova", "3"),
    ("os-hosts?zone=other", "0"),
    ("scheduler-stats/get_pools?name=local@file%23file", "1"),
    ("3.0 scheduler-stats/get_pools?name=other", "0"),
    ("scheduler-stats/get_pools?volume_type=xx", "1"),
    ("3.0 scheduler-stats/get_pools?volume_type=yy", "0"),
    ("3.28 scheduler-stats/get_pools?vendor_name=other", "400"),
    ("scheduler-stats/get_pools?detail=perhaps", "400"),
    ("resource_filters?resource=volume", "1"),
    ("clusters?name=c", "0"),
];

fn insert(table: &str, columns: &str, (id, project): (&str, Option<&str>)) -> String {
    let own = format!("id='{id}' created_at=1DAY|2DAY");
    let project = project.map(|project| format!("project_id='{project}'"));
    let (mut names, mut row) = (Vec::new(), Vec::new());
    for column in columns.split_whitespace().chain(own.split(' ')).chain(project.as_deref()) {
        let (name, both) = column.split_once('=').unwrap();
        let (a, b) = both.split_once('|').unwrap_or((both, both));
        names.push(name);
        row.push(if id == "b" { b } else { a }.replace("DAY", " * 86400000000"));
    }
    format!("INSERT INTO {table} ({}) VALUES ({})", names.join(", "), row.join(", "))
}

async fn fill(database: &Database) {
    let mut statements: Vec<String> = PRIVATE.map(Into::into).into();
    for (table, columns) in ROWS {
        let entries = [("a", Some("a11ce")), ("b", Some("a11ce")), ("z", Some("b0b"))];
        statements.extend(entries.map(|entry| insert(table, columns, entry)));
    }
    for (table, columns) in SHARED_ROWS {
        statements.extend(["a", "b"].map(|id| insert(table, columns, (id, None))));
    }
    let mut db = database.write().await.unwrap();
    for sql in statements {
        execute(&mut db, AssertSqlSafe(sql), values![]).await.unwrap();
    }
    db.commit().await.unwrap();
}

struct Page {
    entries: Vec<Value>,
    next: Option<String>,
}

/// The page, or the status of the refusal.
async fn page(cloud: &Cloud, token: &str, request: &str) -> Result<Page, String> {
    let (version, path) = request.split_once(' ').unwrap_or(("latest", request));
    let answer = cloud.get(&format!("{version} /v3/{path}"), token).await;
    if answer.status != 200 {
        return Err(answer.status.as_u16().to_string());
    }
    let parts = answer.body.as_object().unwrap();
    let part = |is_links: bool| parts.iter().find(|(name, _)| name.ends_with("_links") == is_links);
    let next =
        part(true).map(|(_, links)| links[0]["href"].as_str().unwrap().replace("http://cloud/v3/", ""));
    Ok(Page { entries: part(false).unwrap().1.as_array().unwrap().clone(), next })
}

fn letters(page: &Page) -> String {
    page.entries.iter().map(|entry| entry["id"].as_str().filter(|id| id.len() == 1).unwrap_or("?")).collect()
}

async fn ids(cloud: &Cloud, token: &str, request: &str) -> String {
    page(cloud, token, request).await.map_or_else(|status| status, |page| letters(&page))
}

/// `scope` is the query with which an administrator sees `a` and `b`.
async fn check_list(cloud: &Cloud, list: &List, path: &str, scope: &str) {
    let oldest = format!("3.{}", list.since);
    let filters = list.filters.iter().flat_map(|group| group.split_whitespace());
    for filter in filters.chain(["id=a", "created_at=lt:1970-01-03T00:00:00"]) {
        let request = format!("{path}?{scope}&{filter}");
        assert_eq!(ids(cloud, ADMIN, &request).await, "a", "{request}");
        // Cinder drops filters in old microversions, and for callers who are not administrators.
        let caller = if path == "qos-specs" || filter.contains("host=") { ADMIN } else { ALICE };
        let request = format!("{oldest} {request}");
        assert_eq!(ids(cloud, caller, &request).await, "a", "{caller}: {request}");
    }
    let sorted =
        async |query: String| ids(cloud, ADMIN, &format!("{path}?{scope}&{query}")).await.replace('?', "");
    for key in list.sort_keys.split_whitespace() {
        assert_eq!(sorted(format!("sort={key}:asc")).await, "ba", "{path} by {key}");
        assert_eq!(sorted(format!("sort_key={key}&sort_dir=desc")).await, "ab", "{path} by {key}");
    }
    for query in ["sort=id:asc", "sort=created_at:asc", "sort_dir=asc"] {
        assert_eq!(sorted(query.into()).await, "ab", "{path}?{query}");
    }
    assert_eq!(sorted("sort_dir=asc&offset=1".into()).await, "b", "{path}");
    assert_eq!(sorted("sort=unknown".into()).await, "400", "{path}");
    // The links lead through the whole list and end, in the oldest microversion too.
    let (mut next, mut seen) = (Some(format!("{path}?{scope}&sort_dir=asc&limit=1")), String::new());
    while let Some(request) = next.filter(|_| seen.len() < 5) {
        let page = page(cloud, ADMIN, &format!("{oldest} {request}")).await.unwrap();
        seen += &letters(&page);
        next = page.next;
    }
    assert_eq!(seen.replace('?', ""), "ab", "the pages of {path}");
}

async fn check_projects(cloud: &Cloud, list: &List, path: &str) {
    for (token, query, expected) in [
        (ADMIN, "", ""),
        (ADMIN, "all_tenants=1", "abz"),
        (ADMIN, "all_tenants=1&project_id=b0b", "z"),
        (ADMIN, "project_id=b0b", "z"),
        (SYSTEM_ADMIN, "project_id=b0b", "z"),
        (ALICE, "all_tenants=1", "ab"),
        (ALICE, "all_tenants=1&project_id=b0b", ""),
        (ALICE, "marker=z", "404"),
        (DOMAIN_READER, "all_tenants=1", "403"),
        (DOMAIN_READER, "project_id=b0b", "403"),
    ] {
        let request = format!("3.{} {path}?sort=id:asc&{query}", list.since);
        assert_eq!(ids(cloud, token, &request).await, expected, "{token}: {request}");
    }
    if !path.ends_with("/detail") {
        assert_eq!(cloud.get(&format!("/v3/{path}/a"), ALICE).await.status, 200, "{path}");
        assert_eq!(cloud.get(&format!("/v3/{path}/z"), ALICE).await.status, 404, "{path}");
        let change = if path.ends_with("groups") { Method::PUT } else { Method::DELETE };
        for (id, status) in [("a", 403), ("z", 404), ("missing", 404)] {
            let answer =
                cloud.ask(change.clone(), &format!("/v3/a11ce/{path}/{id}"), READER, Value::Null).await;
            assert_eq!(answer.status, status, "a reader changes {path}/{id}");
        }
        for id in ["z", "missing"] {
            assert_eq!(cloud.get(&format!("/v3/{path}/{id}"), DOMAIN_READER).await.status, 403, "{path}");
        }
    }
}

async fn check_summary(cloud: &Cloud) {
    for filter in LISTS[0].filters.iter().flat_map(|group| group.split_whitespace()) {
        let body = cloud.get(&format!("/v3/volumes/summary?project_id=a11ce&{filter}"), ADMIN).await.body;
        let summary = &body["volume-summary"];
        assert!(summary["total_count"] == 1 && summary["total_size"] == 2, "{filter}: {body}");
    }
    for path in ["volumes", "snapshots", "backups"] {
        let body =
            cloud.get(&format!("/v3/{path}?all_tenants=1&user_id=y&limit=1&with_count=1"), ADMIN).await.body;
        assert_eq!(body["count"], 2, "{path}");
    }
}

#[tokio::test]
async fn every_filter_and_sort_key_takes_effect_or_is_refused() {
    on_each_database(async |db| {
        let cloud = Cloud::new(db.clone()).await;
        fill(&db).await;
        for list in LISTS {
            check_list(&cloud, list, list.paths[0], "project_id=a11ce").await;
            for path in list.paths {
                // The other paths of a list share its declaration.
                let filter = list.filters.last().unwrap().split_whitespace().next().unwrap();
                assert_eq!(
                    ids(&cloud, ADMIN, &format!("{path}?project_id=a11ce&{filter}")).await,
                    "a",
                    "{path}"
                );
                check_projects(&cloud, list, path).await;
            }
        }
        for list in SHARED_LISTS {
            check_list(&cloud, list, list.paths[0], "all_tenants=0").await;
        }
        for (token, request, expected) in SPECIAL {
            assert_eq!(ids(&cloud, token, request).await, *expected, "{token}: {request}");
        }
        for (request, expected) in LENGTHS {
            let found = page(&cloud, ADMIN, request).await.map(|page| page.entries.len().to_string());
            assert_eq!(found.unwrap_or_else(|status| status), *expected, "{request}");
        }
        check_summary(&cloud).await;
        cloud.end().await;
    })
    .await;
}

#[tokio::test]
async fn a_list_beyond_the_maximum_has_links_under_both_names() {
    on_each_database(async |database| {
        let cloud = Cloud::new(database.clone()).await;
        let mut db = database.write().await.unwrap();
        let sql =
            "WITH RECURSIVE numbers (n) AS (SELECT 1 UNION ALL SELECT n + 1 FROM numbers WHERE n < 1001)
            INSERT INTO volume_group_types (id, name, is_public, group_specs, created_at)
            SELECT CAST(n AS TEXT), CAST(n AS TEXT), 1, '{}', n FROM numbers";
        execute(&mut db, sql, values![]).await.unwrap();
        db.commit().await.unwrap();
        let body = cloud.get("/v3/group_types?limit=5000", ALICE).await.body;
        assert_eq!(body["group_types_links"], body["group_type_links"]);
        let next = body["group_types_links"][0]["href"].as_str().unwrap();
        assert_eq!(ids(&cloud, ALICE, &next.replace("http://cloud/v3/", "")).await, "1");
        cloud.end().await;
    })
    .await;
}
