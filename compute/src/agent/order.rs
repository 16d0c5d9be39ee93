//! What the control plane sends to a hypervisor, and how the hypervisor's machine replies.

use std::collections::{BTreeMap, BTreeSet};
use std::sync::Arc;
use std::sync::atomic::{AtomicBool, Ordering};
use std::time::Duration;

use kodiak_host::Host;
use kodiak_service::db::Write;
use kodiak_service::queue::{Event, Task};
use kodiak_service::{Error, Result};
use serde::{Deserialize, Serialize};
use tokio::sync::watch;
use tokio::time::{Instant, sleep};

use crate::hypervisor::Hypervisor;
use crate::manager::workflow::OneStep;
use crate::model::guest::{Command, Guest, PowerState, ServerId};
use crate::model::stale::{StaleCopy, StaleDisks};
use crate::tunnel::{self, Dial};

/// How soon a guest that powered itself off is shown as stopped.
pub const POWER_INTERVAL: Duration = Duration::from_secs(3);

/// How long libvirtd may take to start before that is an error.
const LIBVIRT_START: Duration = Duration::from_secs(30);
const LIBVIRT_RETRY: Duration = Duration::from_millis(500);

pub type PowerStates = BTreeMap<ServerId, PowerState>;

#[derive(Serialize, Deserialize)]
#[serde(rename_all = "snake_case")]
pub enum Order {
    Execute {
        guest: Box<Guest>,
        command: Command,
    },
    /// Report the power states that differ from the report numbered `known`, waiting this long for a change.
    Survey {
        known: Option<u64>,
        wait_seconds: u64,
    },
    Request(tunnel::Request),
    /// Only for a copy that the host has reported. Release 0.4.0 lacks this order.
    DeleteStale(StaleCopy),
}

#[derive(Serialize, Deserialize)]
#[serde(rename_all = "snake_case")]
pub enum Reply {
    Power(PowerState),
    Survey(Survey),
    Response(tunnel::Response),
    Deleted,
}

/// A report of power states.
#[derive(Debug, Serialize, Deserialize)]
pub struct Survey {
    pub number: u64,
    /// It lists every guest, and not only the changes.
    pub is_full: bool,
    /// A guest that is gone has no state.
    pub guests: BTreeMap<ServerId, Option<PowerState>>,
    /// All guests that are paused for lack of space, even in a partial report.
    #[serde(default, skip_serializing_if = "BTreeSet::is_empty")]
    pub out_of_space: BTreeSet<ServerId>,
    /// Absent if the host runs release 0.4.0, which deletes the disks of a stale guest.
    #[serde(default)]
    pub stale: Option<StaleDisks>,
}

impl Survey {
    pub fn apply_to(self, guests: &mut PowerStates) {
        if self.is_full {
            guests.clear();
        }
        for (id, power) in self.guests {
            match power {
                Some(power) => guests.insert(id, power),
                None => guests.remove(&id),
            };
        }
    }
}

/// The last report that a machine has made.
#[derive(Default)]
struct Reported {
    number: u64,
    guests: PowerStates,
}

impl Reported {
    /// The next report. It is full unless the receiver has the last one.
    fn next(&mut self, known: Option<u64>, guests: PowerStates) -> Survey {
        let is_full = known != Some(self.number);
        let before = std::mem::replace(&mut self.guests, guests);
        let before = if is_full { PowerStates::new() } else { before };
        let changed = self.guests.iter().filter(|(id, power)| before.get(*id) != Some(*power));
        let gone = before.keys().filter(|id| !self.guests.contains_key(*id)).map(|id| (id.clone(), None));
        let guests = changed.map(|(id, power)| (id.clone(), Some(*power))).chain(gone).collect();
        self.number += 1;
        Survey { number: self.number, is_full, guests, out_of_space: BTreeSet::new(), stale: None }
    }
}

/// A hypervisor that carries out orders. It has no database.
pub struct Machine {
    pub hypervisor: Hypervisor,
    pub dial: Arc<dyn Dial>,
    reported: parking_lot::Mutex<Reported>,
    is_shutting_down: AtomicBool,
    pub shutdown: watch::Sender<Shutdown>,
}

/// How far a joined host is with a shutdown that the control plane has requested.
#[derive(Clone, Copy, Debug, Default, PartialEq, Eq, PartialOrd, Ord)]
pub enum Shutdown {
    #[default]
    NotRequested,
    Requested,
    Done,
    /// The control plane has been told.
    Reported,
}

impl Machine {
    pub fn new(hypervisor: Hypervisor, dial: Arc<dyn Dial>) -> Machine {
        Machine {
            hypervisor,
            dial,
            reported: Default::default(),
            is_shutting_down: AtomicBool::new(false),
            shutdown: watch::Sender::default(),
        }
    }

    pub async fn carry_out(&self, order: Order) -> Result<Reply> {
        match order {
            Order::Execute { guest, command } => {
                self.hypervisor.execute(&guest, &command).await.map(Reply::Power)
            }
            Order::Survey { known, wait_seconds } => {
                let survey = self.survey(known, Duration::from_secs(wait_seconds)).await?;
                let stale = Some(self.hypervisor.stale_disks().await?);
                Ok(Reply::Survey(Survey { stale, ..survey }))
            }
            Order::DeleteStale(copy) => self.hypervisor.delete_stale(&copy).await.map(|()| Reply::Deleted),
            Order::Request(tunnel::Request::ShutDown) => {
                self.shutdown.send_modify(|stage| {
                    *stage = if *stage < Shutdown::Done { Shutdown::Requested } else { Shutdown::Reported };
                });
                let is_done = *self.shutdown.borrow() >= Shutdown::Done;
                Ok(Reply::Response(tunnel::Response::ShutDown { is_done }))
            }
            Order::Request(request) => {
                tunnel::respond(&self.hypervisor, &*self.dial, request).await.map(Reply::Response)
            }
        }
    }

    /// Connects the host's switch to the control plane until `stop` is set.
    pub async fn serve_network(&self, host: &Host, mut stop: watch::Receiver<bool>) {
        tokio::select! {
            _ = stop.wait_for(|stop| *stop) => {}
            never = tunnel::serve_network(host, self.dial.clone()) => match never {},
        }
    }

    /// Shuts every guest down. From now on no power state is reported, or the guests would be started again.
    pub async fn shut_down_guests(&self) -> Result<()> {
        self.is_shutting_down.store(true, Ordering::SeqCst);
        once_libvirt_is_up(|| self.hypervisor.shut_down_guests()).await
    }

    async fn survey(&self, known: Option<u64>, wait: Duration) -> Result<Survey> {
        let started = Instant::now();
        loop {
            let guests = once_libvirt_is_up(|| self.hypervisor.power_states()).await;
            if self.is_shutting_down.load(Ordering::SeqCst) {
                return std::future::pending().await;
            }
            let mut guests = guests?;
            let mut out_of_space = self.hypervisor.guests_out_of_space();
            out_of_space.retain(|id| guests.get(id) == Some(&PowerState::Running));
            for id in out_of_space.union(&self.hypervisor.frozen_guests()) {
                if let Some(power @ PowerState::Running) = guests.get_mut(id) {
                    *power = PowerState::Paused;
                }
            }
            {
                let mut reported = self.reported.lock();
                if known != Some(reported.number) || guests != reported.guests || started.elapsed() >= wait {
                    return Ok(Survey { out_of_space, ..reported.next(known, guests) });
                }
            }
            sleep(POWER_INTERVAL.min(wait)).await;
        }
    }
}

/// Repeats a call to the hypervisor while libvirtd is starting.
pub async fn once_libvirt_is_up<T, F: Future<Output = Result<T>>>(query: impl Fn() -> F) -> Result<T> {
    let started = Instant::now();
    loop {
        match query().await {
            Err(Error::Unavailable(_)) if started.elapsed() < LIBVIRT_START => {}
            result => return result,
        }
        sleep(LIBVIRT_RETRY).await;
    }
}

/// What travels on a session: an order on the way to the host, and the reply on the way back. It is never stored.
#[derive(Serialize, Deserialize)]
#[serde(rename_all = "snake_case")]
pub enum Exchange {
    Order(Order),
    Reply(Reply),
}

impl Task for Exchange {
    const NAME: &'static str = "compute.order";
    const STEPS: &'static [OneStep] = &[OneStep::Run];
    const STEP_NAMES: &'static [&'static str] = &["run"];

    type Step = OneStep;
    type Service = Machine;

    async fn act(&mut self, _: OneStep, machine: &Machine) -> Result<()> {
        match std::mem::replace(self, Exchange::Reply(Reply::Power(PowerState::Unknown))) {
            Exchange::Order(order) => *self = Exchange::Reply(machine.carry_out(order).await?),
            Exchange::Reply(_) => {
                return Err(Error::invalid("The host was sent a reply instead of an order."));
            }
        }
        Ok(())
    }

    async fn undo(&mut self, _: OneStep, _: &Machine) -> Result<()> {
        Ok(())
    }

    async fn record(&self, _: Event<'_, OneStep>, _: &mut Write) -> Result<()> {
        Ok(())
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    fn states(guests: &[(&str, PowerState)]) -> PowerStates {
        guests.iter().map(|(id, power)| ((*id).into(), *power)).collect()
    }

    #[test]
    fn reports_list_only_changes_unless_one_was_lost() {
        use PowerState::{Paused, Running};
        let (mut host, mut seen) = (Reported::default(), PowerStates::new());
        let first = host.next(None, states(&[("a", Running), ("b", Running), ("c", Running)]));
        let known = Some(first.number);
        first.apply_to(&mut seen);

        let now = states(&[("a", Running), ("b", Paused)]);
        let second = host.next(known, now.clone());
        assert_eq!(second.guests, BTreeMap::from([("b".into(), Some(Paused)), ("c".into(), None)]));
        let known = Some(second.number);
        second.apply_to(&mut seen);
        assert_eq!(seen, now);

        let now = states(&[("b", Paused)]);
        let _lost = host.next(known, now.clone());
        let repeated = host.next(known, now.clone());
        assert!(repeated.is_full);
        repeated.apply_to(&mut seen);
        assert_eq!(seen, now);
    }

    #[test]
    fn the_wire_format_is_stable() {
        let order = Exchange::Order(Order::Survey { known: Some(1), wait_seconds: 2 });
        assert_eq!(
            serde_json::to_string(&order).unwrap(),
            r#"{"order":{"survey":{"known":1,"wait_seconds":2}}}"#
        );
        let reply = Exchange::Reply(Reply::Power(PowerState::Running));
        assert_eq!(serde_json::to_string(&reply).unwrap(), r#"{"reply":{"power":"running"}}"#);
    }
}
