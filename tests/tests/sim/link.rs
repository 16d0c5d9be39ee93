//! The network: a proxy's way to a node, on which messages are late, lost, repeated and overtaken.

use std::sync::Arc;
use std::sync::atomic::Ordering::Relaxed;
use std::time::Duration;

use futures_util::FutureExt;
use futures_util::future::BoxFuture;
use kodiak_storage_api::memory::MemoryNode;
use kodiak_storage_api::{DeviceIndex, Health, NodeError};
use tokio::sync::oneshot;
use tokio::time::{sleep, timeout};

use crate::world::World;

/// A call that takes longer has failed, whatever has become of it.
const DEADLINE: Duration = Duration::from_secs(1);

/// How long a message is under way to another region.
pub const CROSSING: Duration = Duration::from_millis(40);

/// From one proxy to one node.
pub struct Link {
    pub world: Arc<World>,
    pub proxy: usize,
    pub node: usize,
    /// The node is in the same process.
    pub home: bool,
    /// Of the rings by which calls are placed.
    pub epoch: u64,
}

type Answer<T> = BoxFuture<'static, Result<T, NodeError>>;

impl Link {
    async fn call<T: Send + 'static>(
        &self,
        request: impl Fn(Arc<MemoryNode>) -> Answer<T> + Clone + Send + Sync + 'static,
    ) -> Result<T, NodeError> {
        if self.home {
            let up = self.world.reaches(self.proxy, self.node);
            let stopped = NodeError::Unavailable("the process has ended".into());
            return if up { serve(&self.world, self.node, self.epoch, request).await } else { Err(stopped) };
        }
        let mut plan = self.world.plan();
        if self.world.is_far(self.proxy, self.node) {
            self.world.crossings.fetch_add(1, Relaxed);
            plan.arrives = plan.arrives.map(|delay| delay + CROSSING);
            plan.returns = plan.returns.map(|delay| delay + CROSSING);
        }
        let (answered, answer) = oneshot::channel();
        for (delay, answered) in [(plan.arrives, Some(answered)), (plan.again, None)]
            .into_iter()
            .filter_map(|(d, a)| Some((d?, a)))
        {
            let (world, request) = (self.world.clone(), request.clone());
            let (proxy, node, epoch) = (self.proxy, self.node, self.epoch);
            tokio::spawn(async move {
                sleep(delay).await;
                if !world.reaches(proxy, node) {
                    return;
                }
                let done = serve(&world, node, epoch, request).await;
                if let (Some(answered), Some(back)) = (answered, plan.returns) {
                    sleep(back).await;
                    if world.reaches(proxy, node) {
                        let _ = answered.send(done);
                    }
                }
            });
        }
        // Nobody is told that a message was lost.
        let waited = timeout(DEADLINE, async {
            match answer.await {
                Ok(answer) => answer,
                Err(_) => std::future::pending().await,
            }
        });
        waited.await.unwrap_or_else(|_| Err(NodeError::Unavailable("no answer in time".into())))
    }
}

/// A node does what it is asked for, if the call goes by its own rings.
async fn serve<T>(
    world: &World,
    node: usize,
    epoch: u64,
    request: impl Fn(Arc<MemoryNode>) -> Answer<T>,
) -> Result<T, NodeError> {
    let gate = world.gate(node);
    let _entered = gate.enter(epoch).await?;
    request(world.nodes[node].clone()).await
}

macro_rules! send {
    ($link:ident, $method:ident($($argument:ident),*)) => {
        $link.call(move |node| {
            let ($($argument,)*) = ($($argument.clone(),)*);
            async move { node.$method($($argument),*).await }.boxed()
        }).await
    };
}

macro_rules! send_with_mistakes {
    ($link:ident, write_block($device:ident, $block:ident)) => {{
        let block = $link.world.before_block_write($block).await;
        send!($link, write_block($device, block))
    }};
    ($link:ident, write_fragment($device:ident, $fragment:ident, $checksums:ident)) => {{
        let fragment = $link.world.before_block_write($fragment).await;
        send!($link, write_fragment($device, fragment, $checksums))
    }};
    ($link:ident, $method:ident($($argument:ident),*)) => {
        send!($link, $method($($argument),*))
    };
}

kodiak_storage_api::relay!(Link, send_with_mistakes, {
    fn device(&self, name: &str) -> Option<DeviceIndex> {
        (name == "d1").then_some(DeviceIndex(0))
    }

    fn health(&self) -> Health {
        if self.home || !self.world.is_spread() {
            return Health::Local;
        }
        let far = self.world.is_far(self.proxy, self.node);
        let late = if far { 3 * CROSSING } else { CROSSING };
        Health::Remote { late, distance: u32::from(far) }
    }
});
