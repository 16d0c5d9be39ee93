//! What a caller cannot see does not exist for them.

use http::Method;
use serde_json::{Value, json};

use crate::world::{ADMIN, ANN, BOB, World, on_each_world};

const MISSING: &str = "00000000-0000-0000-0000-000000000000";
const OUTSIDERS: [&str; 5] = [BOB, "reader:b", "admin:b", "reader:@other", "admin:@other"];

async fn add_secrets(world: &World) -> String {
    let id = world.make(ANN, json!({ "name": "secret" })).await;
    world.send(ANN, &id, "file", vec![1]).await;
    let namespace = json!({ "namespace": "secret", "owner": "a", "tags": [{ "name": "secret" }] });
    assert_eq!(world.ask(ADMIN, Method::POST, "/v2/metadefs/namespaces", namespace).await.status, 201);
    id
}

#[tokio::test]
async fn an_unseen_image_or_namespace_is_not_found_on_any_route() {
    on_each_world(async |world| {
        let id = add_secrets(&world).await;
        let routes = kodiak_image::routes();
        let routes = routes.table().iter();
        for route in
            routes.filter(|route| route.path.contains("{image}") || route.path.contains("{namespace}"))
        {
            let path =
                route.path.replace("{store}", "objects").replace("{member}", "b").replace("{tag}", "t");
            let head = (route.method == Method::GET).then_some(Method::HEAD);
            for method in [route.method.clone()].into_iter().chain(head) {
                for who in OUTSIDERS {
                    let ask = async |image: &str, namespace: &str| {
                        let path = path.replace("{image}", image).replace("{namespace}", namespace);
                        let answer =
                            world.ask(who, method.clone(), &path.replace("{name}", "x"), json!({})).await;
                        assert_eq!(answer.status, 404, "{who}: {method} {path}");
                        answer.body["message"].to_string().replace(image, "").replace(namespace, "")
                    };
                    assert_eq!(
                        ask(&id, "secret").await,
                        ask(MISSING, "absent").await,
                        "{who}: {method} {path}"
                    );
                }
            }
        }
        assert_eq!(world.status(&id).await, "active");
        // A caller who sees the image is still told that the permission is missing.
        let path = format!("/v2/images/{id}");
        assert_eq!(world.ask("reader:a", Method::DELETE, &path, Value::Null).await.status, 403);
    })
    .await;
}

#[tokio::test]
async fn no_list_shows_an_outsider_anything_of_a_project() {
    on_each_world(async |world| {
        let id = add_secrets(&world).await;
        let routes = kodiak_image::routes();
        for route in
            routes.table().iter().filter(|route| route.method == Method::GET && !route.path.contains('{'))
        {
            for query in ["", "visibility=all&member_status=all", "owner=a", "name=secret"] {
                for who in OUTSIDERS {
                    let text = world.get(who, &format!("{}?{query}", route.path)).await.body;
                    let names = [&text["images"], &text["namespaces"]].map(Value::to_string).concat();
                    assert!(!names.contains("secret") && !text.to_string().contains(&id), "{who}: {text}");
                }
            }
        }
    })
    .await;
}
