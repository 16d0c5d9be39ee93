//! Every documented filter, sort key and import option either takes effect or is refused.

use http::Method;
use kodiak_service::db::{Database, execute};
use kodiak_service::testing::on_each_database;
use kodiak_service::values;
use serde_json::{Value, json};

use crate::import::end;
use crate::world::{ADMIN, ANN, BOB, World, on_each_world};

const IMAGES: &str = "/v2/images";
const TASKS: &str = "/v2/tasks";
const NAMESPACES: &str = "/v2/metadefs/namespaces";
const OBJECTS: &str = "/v2/metadefs/namespaces/n1/objects";
const TAGS: &str = "/v2/metadefs/namespaces/n1/tags";
/// In the place of a result: the response is 400.
const REFUSED: &str = "400";

/// The caller, the list, and queries with the names that each returns.
type Table = (&'static str, &'static str, &'static [(&'static str, &'static str)]);

const TABLES: &[Table] = &[
    (ANN, IMAGES, IMAGE_FILTERS),
    (ANN, IMAGES, IMAGE_ORDERS),
    (ADMIN, IMAGES, ADMIN_FILTERS),
    (ADMIN, TASKS, TASK_QUERIES),
    (ADMIN, NAMESPACES, NAMESPACE_QUERIES),
    (ADMIN, OBJECTS, ITEM_QUERIES),
    (ADMIN, TAGS, ITEM_QUERIES),
];

const IMAGE_FILTERS: &[(&str, &str)] = &[
    ("", "shared public b a c"),
    ("name=a", "a"),
    ("name=shared", "shared"),
    ("name=in:pending,foreign,community", ""),
    ("name=in:a,c", "a c"),
    ("name=like:a", REFUSED),
    ("id=in:{1},{4}", "public c"),
    ("owner=a", "b a c"),
    ("owner=b", "shared"),
    ("status=active", "a c"),
    ("status=in:queued,saving", "shared public b"),
    ("disk_format=qcow2", "b"),
    ("container_format=ovf", "b"),
    ("protected=true", "a"),
    ("protected=maybe", REFUSED),
    ("os_hidden=True", "hidden"),
    ("os_hidden=true&os_hidden=false", REFUSED),
    ("visibility=public", "public"),
    ("visibility=private", "a"),
    ("visibility=shared", "shared b c"),
    ("visibility=community", "community"),
    ("visibility=all", "community shared public b a c"),
    ("visibility=public&visibility=private", REFUSED),
    ("member_status=pending", "pending public b a c"),
    ("member_status=rejected", "public b a c"),
    ("member_status=all&visibility=shared", "pending shared b c"),
    ("member_status=pending&name=pending", "pending"),
    ("member_status=maybe", REFUSED),
    ("tag=x", "a c"),
    ("tag=x&tag=y", "c"),
    ("os_distro=debian", "a"),
    ("size=3", "c"),
    ("size_min=4", "a"),
    ("size_max=4", "c"),
    ("size_max=big", REFUSED),
    ("virtual_size=5", "a"),
    ("min_ram=64", "a"),
    ("min_disk=2", "c"),
    ("checksum=900150983cd24fb0d6963f7d28e17f72", "c"),
    ("os_hash_value={hash}", "c"),
    ("created_at=lt:2020-01-01T00:00:02Z", "c"),
    ("created_at=lte:2020-01-01T00:00:02Z", "a c"),
    ("created_at=eq:2020-01-01T00:00:02Z", "a"),
    ("created_at=neq:2020-01-01T00:00:02Z", "shared public b c"),
    ("created_at=gt:2020-01-01T00:00:04Z", "shared"),
    ("created_at=gte:2020-01-01T00:00:04Z", "shared public"),
    ("updated_at=gte:2020-01-01T00:00:59Z", "c"),
    ("updated_at=yesterday", REFUSED),
    ("changes-since=2020-01-01T00:00:00Z", REFUSED),
];

const IMAGE_ORDERS: &[(&str, &str)] = &[
    ("marker={4}", "b a c"),
    ("marker={9}", REFUSED),
    ("limit=0", ""),
    ("limit=1&limit=2", REFUSED),
    ("sort_dir=asc", "c a b public shared"),
    ("sort_key=name", "shared public c b a"),
    ("sort_key=name&sort_dir=asc", "a b c public shared"),
    ("sort=status:asc", "a c shared public b"),
    ("sort=container_format:desc", "b shared public a c"),
    ("sort=disk_format:asc,name:", "b shared public c a"),
    ("sort=size", "a c shared public b"),
    ("sort=id:asc", "c a b public shared"),
    ("sort=created_at:asc", "c a b public shared"),
    ("sort=updated_at", "c a b public shared"),
    ("sort_key=owner", REFUSED),
    ("sort=name&sort=size", REFUSED),
];

const ADMIN_FILTERS: &[(&str, &str)] = &[
    ("owner=b", "foreign pending shared"),
    ("owner=b&member_status=all", "foreign pending shared"),
    ("owner=b&member_status=accepted", "foreign shared"),
    ("visibility=private", "foreign a"),
];

const TASK_QUERIES: &[(&str, &str)] = &[
    ("", "t1 t3 t2"),
    ("status=success", "t3"),
    ("status=done", REFUSED),
    ("type=import", "t2"),
    ("type=api_image_import", "t1 t3"),
    ("type=export", REFUSED),
    ("marker=t1", "t3 t2"),
    ("marker=none", REFUSED),
    ("limit=0", ""),
    ("limit=many", REFUSED),
    ("sort_dir=asc", "t2 t3 t1"),
    ("sort_dir=up", REFUSED),
    ("sort_key=id", "t3 t2 t1"),
    ("sort_key=type", "t2 t1 t3"),
    ("sort_key=status", "t3 t1 t2"),
    ("sort_key=updated_at", "t1 t2 t3"),
    ("sort_key=expires_at", "t3 t2 t1"),
    ("sort_key=owner", REFUSED),
];

const NAMESPACE_QUERIES: &[(&str, &str)] = &[
    ("", "n2 n3 n1"),
    ("visibility=public", "n1"),
    ("visibility=shared", REFUSED),
    ("resource_types=A", "n1"),
    ("resource_types=A,B", "n3 n1"),
    ("resource_types=A&resource_types=B", "n3 n1"),
    ("marker=n2", "n3 n1"),
    ("limit=0", ""),
    ("sort_dir=asc", "n1 n3 n2"),
    ("sort_key=namespace", "n3 n2 n1"),
    ("sort_key=updated_at&sort_dir=asc", "n1 n3 n2"),
    ("sort_key=colour", REFUSED),
];

const ITEM_QUERIES: &[(&str, &str)] = &[
    ("", "y x z"),
    ("visibility=public", "y x z"),
    ("visibility=private", ""),
    ("resource_types=A", "y x z"),
    ("resource_types=B", ""),
    ("marker=y", "x z"),
    ("limit=0", ""),
    ("sort_dir=desc", "z x y"),
    ("sort_key=name&sort_dir=asc", "x y z"),
    ("sort_key=updated_at", "z x y"),
    ("sort_key=colour", REFUSED),
];

fn id(number: i64) -> String {
    format!("00000000-0000-0000-0000-{number:012}")
}

/// Image N was created N seconds into 2020, and updated at second 60 - N.
async fn add_images(world: &World, db: &Database) {
    let images = [
        (ANN, json!({ "name": "c", "tags": ["x", "y"], "min_disk": 2 })),
        (
            ANN,
            json!({ "name": "a", "tags": ["x"], "visibility": "private", "protected": true,
                      "min_ram": 64, "os_distro": "debian" }),
        ),
        (ANN, json!({ "name": "b", "disk_format": "qcow2", "container_format": "ovf" })),
        (ADMIN, json!({ "name": "public", "visibility": "public" })),
        (BOB, json!({ "name": "shared" })),
        (BOB, json!({ "name": "pending" })),
        (BOB, json!({ "name": "community", "visibility": "community" })),
        (ANN, json!({ "name": "hidden", "os_hidden": true })),
        (BOB, json!({ "name": "foreign", "visibility": "private" })),
    ];
    for (number, (who, mut image)) in (1..).zip(images) {
        image["id"] = id(number).into();
        world.make(who, image).await;
    }
    world.send(ANN, &id(1), "file", b"abc".to_vec()).await;
    world.send(ANN, &id(2), "file", b"abcde".to_vec()).await;
    for (image, member) in [(5, "a"), (6, "a"), (6, "cloud"), (9, "a")] {
        let members = format!("{IMAGES}/{}/members", id(image));
        world.ask(BOB, Method::POST, &members, json!({ "member": member })).await;
    }
    world
        .ask(ANN, Method::PUT, &format!("{IMAGES}/{}/members/a", id(5)), json!({ "status": "accepted" }))
        .await;
    let mut db = db.write().await.unwrap();
    for number in 1..=9 {
        let at = |second: i64| (1_577_836_800 + second) * 1_000_000 + 500;
        let sql = "UPDATE images SET created_at = $1, updated_at = $2 WHERE id = $3";
        execute(&mut db, sql, values![at(number), at(60 - number), id(number)]).await.unwrap();
    }
    db.commit().await.unwrap();
}

async fn add_tasks(db: &Database) {
    let mut db = db.write().await.unwrap();
    let sql = "INSERT INTO image_tasks
        (id, kind, status, user_id, request_id, image_id, input, message, created_at, updated_at, expires_at) VALUES
        ('t1', 'api_image_import', 'pending', 'u', 'r', 'i', '{}', '', 3, 6, NULL),
        ('t2', 'import', 'failure', 'u', 'r', 'i', '{}', '', 1, 5, 9000000000000001),
        ('t3', 'api_image_import', 'success', 'u', 'r', 'i', '{}', '', 2, 4, 9000000000000002)";
    execute(&mut db, sql, values![]).await.unwrap();
    db.commit().await.unwrap();
}

async fn add_definitions(world: &World) {
    for namespace in [
        json!({ "namespace": "n1", "visibility": "public", "resource_type_associations": [{ "name": "A" }] }),
        json!({ "namespace": "n3", "resource_type_associations": [{ "name": "B" }] }),
        json!({ "namespace": "n2" }),
    ] {
        assert_eq!(world.ask(ADMIN, Method::POST, NAMESPACES, namespace).await.status, 201);
    }
    for name in ["y", "x", "z"] {
        world.ask(ADMIN, Method::POST, OBJECTS, json!({ "name": name })).await;
        world.ask(ADMIN, Method::POST, &format!("{TAGS}/{name}"), Value::Null).await;
    }
}

/// The names on each page of a list, following `next`.
async fn pages(world: &World, who: &str, list: &str, query: &str) -> Vec<String> {
    let (mut path, mut pages) = (format!("{list}?{query}"), Vec::new());
    loop {
        let page = world.get(who, &path).await;
        let Some(items) = page.body[list.rsplit('/').next().unwrap()].as_array() else {
            return vec![page.status.as_u16().to_string()];
        };
        let name = |item: &Value| {
            ["name", "namespace", "id"].iter().find_map(|key| item[key].as_str()).unwrap().to_owned()
        };
        pages.push(items.iter().map(name).collect::<Vec<_>>().join(" "));
        let Some(next) = page.body["next"].as_str() else { return pages };
        next.clone_into(&mut path);
    }
}

#[tokio::test]
async fn every_list_parameter_takes_effect_or_is_refused() {
    on_each_database(async |db| {
        let world = World::new(db.clone(), Default::default()).await;
        add_images(&world, &db).await;
        add_tasks(&db).await;
        add_definitions(&world).await;
        let hash = world.get(ANN, &format!("{IMAGES}/{}", id(1))).await.body["os_hash_value"].clone();
        for (who, list, rows) in TABLES {
            for (query, expected) in *rows {
                let query = query.replace("{hash}", hash.as_str().unwrap());
                let query = (1..=9).fold(query, |query, at| query.replace(&format!("{{{at}}}"), &id(at)));
                assert_eq!(pages(&world, who, list, &query).await, [*expected], "{list}?{query}");
                if *expected != REFUSED && !query.contains("limit") {
                    let singly = pages(&world, who, list, &format!("{query}&limit=1")).await;
                    assert_eq!(singly, expected.split(' ').collect::<Vec<_>>(), "{list}?{query}&limit=1");
                }
            }
        }
    })
    .await;
}

#[tokio::test]
async fn every_import_option_takes_effect_or_is_refused() {
    on_each_world(async |world| {
        let direct =
            |field: &str, value: &str| json!({ "method": { "name": "glance-direct", field: value } });
        // The store header, the body, and the image's stores or a word of the refusal.
        for (header, mut body, expected) in [
            ("", json!({}), Ok("objects")),
            ("", json!({ "stores": null, "all_stores": false }), Ok("objects")),
            ("", direct("uri", ""), Ok("objects")),
            ("nas", json!({}), Ok("nas")),
            ("nas", json!({ "stores": ["nas"] }), Ok("nas")),
            ("", json!({ "stores": ["nas", "nas"] }), Ok("nas")),
            ("", json!({ "all_stores": true, "all_stores_must_succeed": false }), Ok("objects,nas")),
            ("moon", json!({}), Err("moon")),
            ("nas", json!({ "stores": ["objects"] }), Err("x-image-meta-store")),
            ("nas", json!({ "all_stores": true }), Err("all_stores")),
            ("", json!({ "stores": "nas" }), Err("stores")),
            ("", json!({ "all_stores_must_succeed": "no" }), Err("all_stores_must_succeed")),
            ("", direct("uri", "http://127.0.0.1:1/"), Err("uri")),
            ("", direct("glance_region", "RegionTwo"), Err("glance_region")),
        ] {
            body["method"]["name"] = "glance-direct".into();
            let id = world.make(ANN, json!({})).await;
            world.send(ANN, &id, "stage", vec![1, 2, 3]).await;
            let (path, headers) =
                (format!("{IMAGES}/{id}"), [("x-auth-token", ANN), ("x-image-meta-store", header)]);
            let sent =
                world.ask_with((Method::POST, &format!("{path}/import")), &headers, body.to_string()).await;
            match expected {
                Ok(stores) => {
                    assert_eq!(sent.status, 202, "{header} {body}");
                    end(&world, &id).await;
                    assert_eq!(world.get(ANN, &path).await.body["stores"], stores, "{header} {body}");
                }
                Err(word) => {
                    assert!(sent.status.is_client_error(), "{header} {body}");
                    assert!(sent.body["message"].as_str().unwrap().contains(word), "{:?}", sent.body);
                    assert_eq!(world.status(&id).await, "uploading");
                }
            }
        }
    })
    .await;
}

#[tokio::test]
async fn a_protected_namespace_keeps_its_contents() {
    on_each_world(async |world| {
        add_definitions(&world).await;
        let namespace = format!("{NAMESPACES}/n1");
        for (protected, status) in [(true, 403), (false, 204)] {
            world
                .ask(ADMIN, Method::PUT, &namespace, json!({ "namespace": "n1", "protected": protected }))
                .await;
            if protected {
                let replaced =
                    world.ask(ADMIN, Method::POST, &format!("{namespace}/tags"), json!({ "tags": [] })).await;
                assert_eq!(replaced.status, status);
            }
            for part in ["objects/x", "objects", "tags/x", "tags", "properties", "resource_types/A"] {
                let deleted =
                    world.ask(ADMIN, Method::DELETE, &format!("{namespace}/{part}"), Value::Null).await;
                assert_eq!(deleted.status, status, "{part}");
            }
        }
    })
    .await;
}
