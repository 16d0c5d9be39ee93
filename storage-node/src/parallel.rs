//! Work on all devices at once.

/// Runs `step` for each item on a thread of its own, and returns the results in order. Passes on a panic.
/// If no thread can be started, the caller runs the step.
pub fn map<I: Sync, T: Send>(items: &[I], step: impl Fn(&I) -> T + Sync) -> Vec<T> {
    let step = &step;
    std::thread::scope(|scope| {
        let spawn = |item| std::thread::Builder::new().spawn_scoped(scope, move || step(item));
        let threads: Vec<_> = items.iter().map(spawn).collect();
        let joined = threads
            .into_iter()
            .zip(items)
            .map(|(thread, item)| thread.map_or_else(|_| Ok(step(item)), |thread| thread.join()));
        joined.map(|result| result.unwrap_or_else(|panic| std::panic::resume_unwind(panic))).collect()
    })
}
