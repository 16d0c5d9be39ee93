//! Storage policies of a cluster that runs.

use std::io::{Read, Write};
use std::net::TcpStream;
use std::time::Duration;

use anyhow::{Context, Result, ensure};
use bytes::Bytes;
use http::{Method, StatusCode};
use kodiak_tests::{Client, Store};
use serde_json::Value;

use crate::cluster::{Cluster, complaint, content, is_there, kodiak, put, settled};

/// Objects of more than one block each, so that their fragments are on all machines.
const OBJECTS: u8 = 12;
const SIZE: usize = 5_000_000;

/// `kodiak cluster policy …` on a machine.
fn policy(cluster: &Cluster, node: &str, arguments: &[&str]) -> Vec<String> {
    let path = cluster.path(node);
    let command = ["cluster", "policy"].into_iter().chain(arguments.iter().copied());
    command.chain(["--data", path.as_str()]).map(str::to_owned).collect()
}

fn done(arguments: &[String]) -> Result<String> {
    kodiak(&arguments.iter().map(String::as_str).collect::<Vec<_>>())
}

fn refused(arguments: &[String]) -> Result<String> {
    complaint(&arguments.iter().map(String::as_str).collect::<Vec<_>>())
}

async fn make(client: &Client, container: &str, policy: &str) -> Result<(StatusCode, String)> {
    let answer = client.send(Method::PUT, container, &[("x-storage-policy", policy)], Bytes::new()).await?;
    Ok((answer.status, String::from_utf8_lossy(&answer.body).into_owned()))
}

/// Reads all objects; how many were there. Others must say that they are not available, and no bytes may be wrong.
async fn available(client: &Client) -> Result<u8> {
    let mut available = 0;
    for number in 0..OBJECTS {
        let answer = client.get(&format!("/cold/{number}")).await?;
        match answer.status {
            StatusCode::OK => {
                ensure!(answer.body == content(number, SIZE), "{number}: other bytes");
                available += 1;
            }
            StatusCode::SERVICE_UNAVAILABLE => {}
            status => anyhow::bail!("{number}: {status}"),
        }
    }
    Ok(available)
}

/// Waits until each device has looked for fragments that it lacks: a write is acknowledged with five of six.
fn repaired(cluster: &Cluster) -> Result<()> {
    let passes = |status: &serde_json::Value| -> Vec<u64> {
        let members = status["members"].as_array().into_iter().flatten();
        let jobs = members.filter_map(|member| member["jobs"].as_array()).flatten();
        jobs.filter(|job| job["kind"] == "fragments").filter_map(|job| job["passes"].as_u64()).collect()
    };
    let before = passes(&cluster.wait("n1", |status| passes(status).len() == 6)?);
    // One pass may be under way.
    let done = |now: Vec<u64>| now.iter().zip(&before).filter(|(now, before)| **now >= *before + 2).count();
    cluster.wait("n1", |status| done(passes(status)) == 6).map(drop)
}

#[tokio::test]
async fn an_erasure_code_begins_in_a_running_cluster_and_outlives_two_of_its_machines() -> Result<()> {
    let (cluster, mut stores) = Cluster::of(5, &[])?;
    cluster.wait("n1", |status| settled(status, 5))?;
    let cold = policy(&cluster, "n2", &["add", "cold", "--erasure", "4+2"]);
    let text = refused(&cold)?;
    ensure!(text.contains("needs 6 devices, but the cluster has 5"), "{text}");
    stores.push(cluster.another("n6", 6)?);
    cluster.wait("n1", |status| settled(status, 6))?;
    let text = done(&cold)?;
    ensure!(
        text.contains("cold (erasure code 4+2) survives the loss of any 2 disks or any 2 nodes"),
        "{text}"
    );
    // Otherwise the two nodes could have acknowledged a block of the first policy alone, and the reset below is refused.
    kodiak(&["cluster", "set-replicas", "5", "--data", &cluster.path("n2")])?;
    cluster.wait("n1", |status| settled(status, 6))?;

    let first = Client::log_in(&stores[0]).await?;
    ensure!(make(&first, "/cold", "Cold").await?.0 == StatusCode::CREATED, "the container is not made");
    for number in 0..OBJECTS {
        put(&first, &format!("/cold/{number}"), &content(number, SIZE)).await?;
    }
    for number in 0..OBJECTS {
        let of = Client::log_in(&stores[usize::from(number) % 6]).await?;
        is_there(&of, &format!("/cold/{number}"), &content(number, SIZE)).await?;
    }

    repaired(&cluster)?;
    stores[4].kill()?;
    ensure!(available(&first).await? == OBJECTS, "one machine is missed");
    stores[5].kill()?;
    ensure!(available(&first).await? == OBJECTS, "two nodes are missed");

    // One comes back with an empty disk, and is filled from the fragments of the others.
    kodiak(&["device", "reset", "d1", "--data", &cluster.path("n6")])?;
    stores[4].restart()?;
    stores[5].restart()?;
    cluster.wait("n1", |status| settled(status, 6))?;
    stores[0].kill()?;
    stores[1].kill()?;
    // Two others are away: what is read now needs the fragments that were made again.
    let sixth = Client::log_in(&stores[5]).await?;
    ensure!(available(&sixth).await? == OBJECTS, "the rebuilt fragments do not suffice");
    stores[0].restart()?;
    stores[1].restart()?;
    cluster.wait("n6", |status| settled(status, 6))?;
    ensure!(available(&sixth).await? == OBJECTS, "something is lost");
    let text =
        refused(&["node", "remove", "n6", "--force", "--data", &cluster.path("n1")].map(str::to_owned))?;
    ensure!(text.contains("kodiak node replace"), "{text}");
    Ok(())
}

#[tokio::test]
async fn policies_change_while_the_cluster_runs() -> Result<()> {
    let (cluster, stores) = Cluster::of(3, &[])?;
    cluster.wait("n1", |status| settled(status, 3))?;
    let (one, two) = (Client::log_in(&stores[0]).await?, Client::log_in(&stores[1]).await?);
    put(&one, "/old", &Bytes::new()).await?;
    done(&policy(&cluster, "n1", &["add", "Two", "--replicas", "2", "--default"]))?;
    cluster.wait("n1", |status| settled(status, 3))?;
    let shown = |answer: kodiak_tests::Answer| {
        let header = answer.headers.get("x-storage-policy").and_then(|value| value.to_str().ok());
        header.map(str::to_owned)
    };
    put(&two, "/new", &Bytes::new()).await?;
    put(&two, "/new/o", &content(1, 3000)).await?;
    ensure!(shown(one.get("/new").await?).as_deref() == Some("Two"), "the default is not taken");
    ensure!(shown(one.get("/old").await?).as_deref() == Some("Policy-0"), "a container changed its policy");

    done(&policy(&cluster, "n2", &["set", "policy-0", "--deprecated", "true", "--name", "old"]))?;
    cluster.wait("n1", |status| settled(status, 3))?;
    let (status, text) = make(&one, "/more", "old").await?;
    ensure!(
        status == StatusCode::BAD_REQUEST && text.contains("Storage Policy 'old' is deprecated"),
        "{text}"
    );
    put(&one, "/old/o", &content(2, 3000)).await?;
    is_there(&two, "/old/o", &content(2, 3000)).await?;
    let created = one.send_s3(Method::PUT, "/bucket", "", Bytes::new()).await?;
    ensure!(created.status == StatusCode::OK, "{created:?}");
    ensure!(shown(two.get("/bucket").await?).as_deref() == Some("Two"), "a bucket has another policy");

    let listed: Value = serde_json::from_str(&done(&policy(&cluster, "n3", &["list", "--json"]))?)?;
    let of = |index: usize, name: &str| listed["policies"][index][name].clone();
    ensure!(of(0, "name") == "old" && of(0, "deprecated") == true && of(0, "default") == false, "{listed:#}");
    ensure!(of(1, "name") == "Two" && of(1, "default") == true && of(1, "replicas") == 2, "{listed:#}");
    let text = refused(&policy(&cluster, "n1", &["set", "old", "--default"]))?;
    ensure!(text.contains("make another policy the default"), "{text}");
    let text = refused(&policy(&cluster, "n1", &["set", "Policy-0", "--default"]))?;
    ensure!(text.contains("kodiak cluster policy list"), "{text}");
    let names: Vec<&str> =
        listed["policies"].as_array().context("a list")?.iter().filter_map(|p| p["name"].as_str()).collect();
    ensure!(names == ["old", "Two"], "{names:?}");
    Ok(())
}

/// Begins a PUT. When this returns, the machine has looked at the container, and waits for the body.
fn begin_put(store: &Store, client: &Client, path: &str, length: usize) -> Result<TcpStream> {
    let mut stream = TcpStream::connect(store.address())?;
    stream.set_read_timeout(Some(Duration::from_secs(120)))?;
    let token = client.token();
    write!(
        stream,
        "PUT /v1/AUTH_kodiak{path} HTTP/1.1\r\nhost: x\r\nx-auth-token: {token}\r\ncontent-length: {length}\r\n\
         expect: 100-continue\r\nconnection: close\r\n\r\n"
    )?;
    const GO_ON: &[u8] = b"HTTP/1.1 100 Continue\r\n\r\n";
    let mut said = [0; GO_ON.len()];
    stream.read_exact(&mut said)?;
    ensure!(said == GO_ON, "{}", String::from_utf8_lossy(&said));
    Ok(stream)
}

/// Sends the body; the status line of the answer.
fn end_put(mut stream: TcpStream, body: &[u8]) -> Result<String> {
    stream.write_all(body)?;
    let mut answer = String::new();
    stream.read_to_string(&mut answer)?;
    Ok(answer.lines().next().unwrap_or_default().to_owned())
}

#[tokio::test]
async fn an_upload_does_not_end_in_a_container_that_was_made_again_with_another_policy() -> Result<()> {
    let (cluster, stores) = Cluster::of(3, &[])?;
    cluster.wait("n1", |status| settled(status, 3))?;
    done(&policy(&cluster, "n1", &["add", "Other", "--replicas", "3"]))?;
    cluster.wait("n3", |status| settled(status, 3))?;
    let (one, two) = (Client::log_in(&stores[0]).await?, Client::log_in(&stores[1]).await?);
    let (old, new) = (content(1, 1000), content(2, 2000));
    put(&one, "/c", &Bytes::new()).await?;
    let slow: Vec<TcpStream> = (["/c/o", "/c/lost"].iter())
        .map(|path| begin_put(&stores[0], &one, path, old.len()))
        .collect::<Result<_>>()?;
    ensure!(two.delete("/c").await? == StatusCode::NO_CONTENT, "the container is not deleted");
    ensure!(make(&two, "/c", "Other").await?.0 == StatusCode::CREATED, "the container is not made");
    put(&two, "/c/o", &new).await?;
    for stream in slow {
        let answer = end_put(stream, &old)?;
        ensure!(answer.contains(" 404 "), "an upload into the container that was deleted: {answer}");
    }
    is_there(&one, "/c/o", &new).await?;
    ensure!(one.get("/c/lost").await?.status == StatusCode::NOT_FOUND);
    for store in &stores {
        let client = Client::log_in(store).await?;
        let page = client.get("/c?format=json").await?;
        let page: Value = serde_json::from_slice(&page.body)?;
        let shown: Vec<_> = page.as_array().context("a page")?.iter().map(|row| &row["bytes"]).collect();
        ensure!(shown == [2000], "{page:#}");
    }
    put(&one, "/c/again", &old).await?;
    is_there(&two, "/c/again", &old).await
}
