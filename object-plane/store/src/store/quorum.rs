//! Asking several replicas at once.

use std::future::Future;
use std::time::Duration;

use futures_util::StreamExt;
use futures_util::stream::FuturesUnordered;
use kodiak_storage_api::{NodeError, Share};

use super::error::{proves_absence, unwritten, worst};
use super::hedge;
use crate::observe::record::Timer;
use kodiak_storage_api::Replica;

/// How many of `replicas` are a majority.
pub(super) fn majority(replicas: usize) -> usize {
    replicas / 2 + 1
}

/// Gives every replica the same write and waits until a majority has it on stable storage; the others
/// go on by themselves. On failure, the error that explains most.
///
/// One that is being filled stores it too ([`NodeError::NoVote`]), but those who still go by the rings of before ask another
/// one: so many of the majority have a vote that any majority shares one of them. Only their answers are returned.
pub(super) async fn write<T, F, A>(replicas: Vec<Replica>, write: F) -> Result<Vec<T>, NodeError>
where
    F: FnMut(usize, Replica) -> A,
    A: Future<Output = Result<T, NodeError>> + Send + 'static,
    T: Send + 'static,
{
    write_to(majority(replicas.len()), replicas, write).await
}

/// As [`write()`], but waits for `needed` replicas, a majority at least.
pub(super) async fn write_to<T, F, A>(
    needed: usize,
    replicas: Vec<Replica>,
    mut write: F,
) -> Result<Vec<T>, NodeError>
where
    F: FnMut(usize, Replica) -> A,
    A: Future<Output = Result<T, NodeError>> + Send + 'static,
    T: Send + 'static,
{
    let all = replicas.len();
    if all == 1 {
        let mut done = Vec::with_capacity(1);
        for (index, replica) in replicas.into_iter().enumerate() {
            done.push(Timer::write(&replica).time(write(index, replica)).await?);
        }
        return Ok(done);
    }
    // Tasks, not bare futures: a write that has begun is finished even when the majority is reached.
    let mut tasks: FuturesUnordered<_> = replicas
        .into_iter()
        .enumerate()
        .map(|(i, replica)| tokio::spawn(Timer::write(&replica).time(write(i, replica))))
        .collect();
    let votes = all + 1 - majority(all);
    let (mut done, mut without_vote, mut errors) = (Vec::new(), 0, Vec::new());
    while let Some(answer) = tasks.next().await {
        match answer.unwrap_or_else(|broken| Err(NodeError::Unavailable(broken.to_string()))) {
            Ok(value) => done.push(value),
            Err(NodeError::NoVote) => without_vote += 1,
            Err(error) => errors.push(error),
        }
        if done.len() >= votes && done.len() + without_vote >= needed {
            return Ok(done);
        }
        let has_failed = errors.len() + needed > all || errors.len() + without_vote + votes > all;
        // The remaining replicas decide between "not found" and "unavailable".
        if has_failed && (!errors.contains(&NodeError::NoDirectory) || proves_absence(&errors, all)) {
            break;
        }
    }
    if errors.is_empty() { Err(NodeError::NoVote) } else { Err(unwritten(errors, all)) }
}

/// Gives the same write to the first `copies` of some devices, and for each that fails to the next one, until
/// `needed` of them have it on stable storage; the others go on by themselves.
pub(super) async fn write_any<A>(
    needed: usize,
    copies: usize,
    targets: Vec<Replica>,
    mut write: impl FnMut(Replica) -> A,
) -> Result<(), NodeError>
where
    A: Future<Output = Result<(), NodeError>> + Send + 'static,
{
    let mut targets = targets.into_iter();
    let mut tasks: FuturesUnordered<_> = targets
        .by_ref()
        .take(copies)
        .map(|replica| tokio::spawn(Timer::write(&replica).time(write(replica))))
        .collect();
    let (mut done, mut errors) = (0, Vec::new());
    while done < needed {
        match tasks.next().await {
            Some(Ok(Ok(()))) => done += 1,
            Some(failed) => {
                let broken = |error: tokio::task::JoinError| NodeError::Unavailable(error.to_string());
                errors.push(failed.map_err(broken).and_then(|answer| answer).err());
                tasks.extend(
                    targets.next().map(|replica| tokio::spawn(Timer::write(&replica).time(write(replica)))),
                );
            }
            None => return Err(worst(errors.into_iter().flatten().collect())),
        }
    }
    Ok(())
}

/// Gives every replica the same write and waits for all of them.
pub(super) async fn write_all<T, F, A>(replicas: Vec<Replica>, mut write: F) -> (Vec<T>, Vec<NodeError>)
where
    F: FnMut(usize, Replica) -> A,
    A: Future<Output = Result<T, NodeError>> + Send + 'static,
    T: Send + 'static,
{
    let mut tasks: FuturesUnordered<_> = replicas
        .into_iter()
        .enumerate()
        .map(|(i, replica)| tokio::spawn(Timer::write(&replica).time(write(i, replica))))
        .collect();
    let (mut done, mut errors) = (Vec::new(), Vec::new());
    while let Some(answer) = tasks.next().await {
        match answer.unwrap_or_else(|broken| Err(NodeError::Unavailable(broken.to_string()))) {
            Ok(value) => done.push(value),
            Err(error) => errors.push(error),
        }
    }
    (done, errors)
}

/// Asks replicas, a majority at first and others for those that fail, until a majority has answered. Nothing less will do: of
/// two replicas both, unless the other one is being filled and so has nothing of its own to say. (Of one that is away that is
/// not known: where there were three a moment ago, it may be the only one left with a write.)
pub(super) async fn read<T, F, A>(replicas: &[Replica], ask: F) -> Result<Vec<(usize, T)>, NodeError>
where
    F: FnMut(usize, Replica) -> A,
    A: Future<Output = Result<T, NodeError>>,
{
    let (answers, errors) = ask_majority(replicas, ask).await;
    let needed = majority(replicas.len());
    let filling = || errors.iter().all(|error| *error == Share::no_vote());
    let enough = answers.len() >= needed || answers.len() > replicas.len() - needed && filling();
    if enough { Ok(answers) } else { Err(worst(errors)) }
}

/// What replicas say until a majority has answered, or all were asked.
async fn ask_majority<T, F, A>(replicas: &[Replica], mut ask: F) -> (Vec<(usize, T)>, Vec<NodeError>)
where
    F: FnMut(usize, Replica) -> A,
    A: Future<Output = Result<T, NodeError>>,
{
    let health = hedge::health_of(replicas);
    let ask = |index: usize| Timer::read(&replicas[index]).time(ask(index, replicas[index].clone()));
    // One that is late is not waited for.
    hedge::ask(&health, majority(replicas.len()), Duration::ZERO, ask).await
}

/// The answers of all replicas that answer; an error if there is none.
pub(super) async fn read_any<T, F, A>(replicas: &[Replica], mut ask: F) -> Result<Vec<(usize, T)>, NodeError>
where
    F: FnMut(usize, Replica) -> A,
    A: Future<Output = Result<T, NodeError>>,
{
    let asked = replicas.iter().enumerate().map(|(index, replica)| {
        let answer = Timer::read(replica).time(ask(index, replica.clone()));
        async move { answer.await.map(|answer| (index, answer)) }
    });
    let (answers, errors): (Vec<_>, Vec<_>) =
        futures_util::future::join_all(asked).await.into_iter().partition(Result::is_ok);
    if answers.is_empty() {
        return Err(worst(errors.into_iter().filter_map(Result::err).collect()));
    }
    Ok(answers.into_iter().flatten().collect())
}
