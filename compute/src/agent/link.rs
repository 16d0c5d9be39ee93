//! The way from a control node to a hypervisor. Whatever comes back from a joined host is untrusted.

use std::collections::BTreeSet;
use std::sync::Arc;
use std::time::Duration;

use kodiak_service::db::Connection;
use kodiak_service::{Error, Result};

use super::lost::Patience;
use super::order::{Exchange, Machine, Order, PowerStates, Reply};
use crate::manager::workflow::OneStep;
use crate::model::guest::{Command, Guest, PowerState, ServerId};
use crate::model::stale::{StaleCopy, StaleDisks};
use crate::remote::HostSession;
use crate::tunnel;

/// The most guests that a joined host may report.
const MAX_GUESTS: usize = 10_000;
/// The most stale copies of a host that are looked at together.
const MAX_STALE: usize = 500;
/// The most characters of a host's error message that are kept.
const MAX_MESSAGE: usize = 2_000;

#[derive(Clone)]
pub enum Link {
    /// The hypervisor of this process.
    Local(Arc<Machine>),
    /// A joined host.
    Session(HostSession),
    /// A host that was lost when its worker started.
    Lost(Patience),
}

/// The power states that a host has reported so far.
#[derive(Default)]
pub struct Guests {
    number: Option<u64>,
    pub states: PowerStates,
    /// Those that are paused for lack of space.
    pub out_of_space: BTreeSet<ServerId>,
    /// `None` if the host cannot keep the disks of a stale guest.
    pub stale: Option<StaleDisks>,
    /// Whether the last review has found no stale copy, and so has left no mark in the database.
    pub has_no_marks: bool,
}

impl Link {
    pub async fn execute(&self, guest: Guest, command: Command) -> Result<PowerState> {
        match self.send(Order::Execute { guest: Box::new(guest), command }).await? {
            Reply::Power(power) => Ok(power),
            _ => Err(wrong_reply()),
        }
    }

    pub async fn request(&self, request: tunnel::Request) -> Result<tunnel::Response> {
        match self.send(Order::Request(request)).await? {
            Reply::Response(response) => Ok(response),
            _ => Err(wrong_reply()),
        }
    }

    pub async fn delete_stale(&self, copy: StaleCopy) -> Result<()> {
        match self.send(Order::DeleteStale(copy)).await? {
            Reply::Deleted => Ok(()),
            _ => Err(wrong_reply()),
        }
    }

    /// Updates `guests` with an observation that begins after this call, and waits up to `wait` for a change.
    pub async fn survey(&self, guests: &mut Guests, wait: Duration) -> Result<()> {
        let order = Order::Survey { known: guests.number, wait_seconds: wait.as_secs() };
        let Reply::Survey(mut survey) = self.send(order).await? else { return Err(wrong_reply()) };
        // libvirt accepts only a UUID as a domain's id.
        survey.guests.retain(|id, _| uuid::Uuid::try_parse(id).is_ok());
        guests.number = Some(survey.number);
        guests.out_of_space = std::mem::take(&mut survey.out_of_space);
        guests.stale = survey.stale.take().map(|stale| StaleDisks {
            copies: stale.copies.into_iter().filter(StaleCopy::is_valid).take(MAX_STALE).collect(),
            ..stale
        });
        survey.apply_to(&mut guests.states);
        guests.out_of_space.retain(|id| guests.states.get(id) == Some(&PowerState::Paused));
        if matches!(self, Link::Session(_)) && guests.states.len() > MAX_GUESTS {
            *guests = Guests::default();
            return Err(Error::Invalid(format!("The host reports more than {MAX_GUESTS} guests.")));
        }
        Ok(())
    }

    /// Fails if what came over this link is void, because the host has a newer session or was removed.
    pub async fn check(&self, db: &mut Connection) -> Result<()> {
        match self {
            Link::Session(session) => session.check(db).await,
            Link::Local(_) | Link::Lost(_) => Ok(()),
        }
    }

    async fn send(&self, order: Order) -> Result<Reply> {
        match self {
            Link::Local(machine) => machine.carry_out(order).await,
            Link::Session(session) => {
                let (hand, order) = (session.stream.hand(), Exchange::Order(order));
                match hand.perform(&order, OneStep::Run, false).await.map_err(bounded)? {
                    Exchange::Reply(reply) => Ok(reply),
                    Exchange::Order(_) => Err(wrong_reply()),
                }
            }
            Link::Lost(_) => Err(Error::Unavailable("The host is not connected to this conductor.".into())),
        }
    }
}

fn wrong_reply() -> Error {
    Error::Conflict("The host's reply does not match the order. Check its version of Kodiak.".into())
}

/// Makes a host's error safe to store and to log.
fn bounded(error: Error) -> Error {
    let clean =
        |text: &str| text.chars().take(MAX_MESSAGE).collect::<String>().replace(char::is_control, " ");
    match error {
        Error::Invalid(text) => Error::Invalid(clean(&text)),
        Error::Refused(text) => Error::Refused(clean(&text)),
        Error::Unavailable(text) => Error::Unavailable(clean(&text)),
        Error::Internal(source) => Error::internal(clean(&source.to_string())),
        other => Error::Conflict(clean(&other.to_string())),
    }
}
