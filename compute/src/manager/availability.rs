//! Whether the highly available servers run, and whether they would restart if their host failed.

use std::collections::{BTreeMap, BTreeSet, HashMap, HashSet};
use std::time::Duration;

use futures_util::future::BoxFuture;
use kodiak_service::clock::Timestamp;
use kodiak_service::db::{Connection, Database, Select, rows};
use kodiak_service::{Error, Result, heartbeat, values};

use super::moves::check_fence;
use super::recovery::{are_most_silent, is_ending, marked};
use crate::model::guest::{PowerState, ServerId};
use crate::model::host::{Role, Service};
use crate::model::migration::MigrationKind;
use crate::model::recovery::{Recovery, stays_stopped};
use crate::model::server::Server;
use crate::model::state::{TaskState, VmState};
use crate::scheduler::forecast::{Evacuee, Forecast};

/// The servers that one query reads. A row can hold 64 KiB of user data.
const BATCH: i64 = 500;
/// The servers and the hosts that get a full reason. The scheduler's explanation looks at every host.
const EXPLAINED: usize = 20;
/// An action such as a reboot may keep a guest off for this long without a step.
const STUCK_AFTER: Duration = Duration::from_secs(600);

/// The highly available servers of the whole cloud.
#[derive(Debug, Default)]
#[non_exhaustive]
pub struct Availability {
    /// The number that should run. Those that their owners have stopped do not count, and neither do failed launches.
    pub expected: usize,
    /// How many of those do not run.
    pub down: usize,
    /// Up to 20 of them.
    pub down_servers: Vec<ServerProblem>,
    /// A server on a host that is down cannot restart elsewhere.
    pub has_stranded_servers: bool,
    /// The hosts that are up, and have a server that would not restart elsewhere.
    pub needed_hosts: Vec<NeededHost>,
    /// The nodes whose own hypervisors are up, and have a server that should run.
    pub nodes: BTreeSet<String>,
    /// How often the simulation has put a host through the scheduler's filters, which is most of its work.
    pub(crate) examined_hosts: usize,
}

/// Why a server does not run, or would not restart.
#[derive(Debug)]
#[non_exhaustive]
pub struct ServerProblem {
    /// The server's ID.
    pub id: String,
    /// The name that its owner chose.
    pub name: String,
    /// One or more sentences.
    pub reason: String,
}

/// A host whose failure would leave a highly available server down.
#[derive(Debug)]
#[non_exhaustive]
pub struct NeededHost {
    /// The host's name.
    pub name: String,
    /// The node that runs it. A joined host has none.
    pub node: Option<String>,
    /// The first server that would stay down.
    pub server: ServerProblem,
}

/// What is kept of a highly available server.
struct Guest {
    id: ServerId,
    name: String,
    /// Its place in the order of recovery, unless it is delayed.
    turn: (bool, Timestamp),
    /// Recovery must first end its action, or wait for a pause. The other servers take their places meanwhile.
    is_delayed: bool,
    should_run: bool,
    /// Why it does not run, whatever the state of its host.
    problem: Option<String>,
    /// Why an evacuation would be refused, whatever the scheduler says.
    refusal: Option<String>,
    /// `None` if recovery would leave it alone.
    evacuee: Option<Evacuee>,
}

impl Guest {
    fn of(server: Server, busy: &HashSet<ServerId>) -> Guest {
        let is_resuming = server.details.resume.as_ref().is_some_and(|resume| {
            server.vm_state == VmState::Shelved
                && resume.action == server.details.actions
                && !resume.stays_stopped
        });
        let is_ending = is_ending(&server);
        let fence = server.host.as_ref().map(|host| check_fence(&server, host));
        Guest {
            id: server.id.clone(),
            name: server.name.clone(),
            turn: (server.vm_state != VmState::Active, server.created_at),
            is_delayed: busy.contains(&server.id) || Recovery::next(&server).is_none(),
            should_run: is_resuming
                || !is_ending && !stays_stopped(&server) && !server.has_failed_to_launch(),
            problem: problem(&server),
            refusal: fence.and_then(Result::err).map(|error| error.to_string()),
            evacuee: Evacuee::of(server).filter(|_| !is_ending),
        }
    }

    fn with(&self, reason: String) -> ServerProblem {
        ServerProblem { id: self.id.to_string(), name: self.name.clone(), reason }
    }
}

/// Why a server that should run does not, by its own row.
fn problem(server: &Server) -> Option<String> {
    let details = &server.details;
    if let Some(moving) = details.moving.as_ref().filter(|it| it.kind == MigrationKind::Evacuation) {
        return Some(format!("It is restarting on {}, because {} is down.", moving.target, moving.source));
    }

    let reason = match (server.vm_state, server.task_state, server.power_state) {
        (VmState::Error, ..) => {
            let fault = details.fault.as_ref().map_or("", |fault| &fault.failure.message);
            return Some(format!("Its status is ERROR. {fault}").trim_end().to_owned());
        }
        (VmState::Shelved, ..) => "It waits for a host after the restore of a checkpoint.",
        (VmState::Active, _, PowerState::Running) => return None,
        (VmState::Active, Some(TaskState::PoweringOn), _) => "Its guest has stopped, and is restarting.",
        (VmState::Active, None, PowerState::Paused) if details.out_of_space_since.is_some() => {
            "It is paused because the storage of one of its disks is full."
        }
        (VmState::Active, None, PowerState::Paused) => {
            "It is paused because requests to one of its disks keep failing."
        }
        (VmState::Active, None, PowerState::Crashed) => "Its guest has crashed.",
        (VmState::Active, Some(_), PowerState::Shutdown | PowerState::Unknown)
            if Timestamp::now().since(server.updated_at) >= STUCK_AFTER =>
        {
            "Its guest is off, and its action has made no progress for ten minutes."
        }
        _ => return None,
    };
    Some(reason.to_owned())
}

/// The highly available servers among these, in the order of recovery.
async fn guests(db: &mut Connection, select: Select<Server>) -> Result<Vec<Guest>> {
    let busy = rows(db, "SELECT server_id FROM compute_actions WHERE job_id > ''", values![]).await?;
    let busy = busy.iter().map(|row| row.get("server_id")).collect::<Result<HashSet<ServerId>, _>>()?;

    let mut guests = Vec::new();
    let mut last = String::new();
    loop {
        let batch = select.clone().and("id > ?", values![last]).order("id".into()).limit(BATCH);
        let batch = batch.all(db).await?;
        let Some(server) = batch.last() else { break };
        last = server.id.to_string();
        let servers = batch.into_iter().filter(|it| it.details.is_highly_available());
        guests.extend(servers.map(|server| Guest::of(server, &busy)));
    }
    guests.sort_by_key(|guest| (guest.is_delayed, guest.turn));
    Ok(guests)
}

/// Plays through the failures of hosts.
struct Simulation {
    forecast: Forecast,
    /// The compute services, by their hosts' order.
    services: Vec<Service>,
    index: HashMap<String, usize>,
    /// The hosts of the conductors that are up.
    conductors: Vec<String>,
    explanations_left: usize,
}

impl Simulation {
    async fn load(db: &mut Connection, guests: &[Guest]) -> Result<Simulation> {
        let evacuees: Vec<&Evacuee> = guests.iter().filter_map(|guest| guest.evacuee.as_ref()).collect();
        let forecast = Forecast::load(db, &evacuees).await?;
        let services: Vec<Service> = forecast.hosts().iter().map(|state| state.service.clone()).collect();
        let index = services.iter().enumerate().map(|(index, it)| (it.host.clone(), index)).collect();

        let conductors = Select::<Service>::new().equal("role", Role::Conductor).all(db).await?;
        let conductors = conductors.into_iter().filter(Service::is_up).map(|it| it.host).collect();
        Ok(Simulation { forecast, services, index, conductors, explanations_left: 0 })
    }

    /// The host's service, if it is up.
    fn running(&self, host: &str) -> Option<&Service> {
        self.index.get(host).map(|index| &self.services[*index]).filter(|service| service.is_up())
    }

    /// Why recovery would evacuate nothing from this host.
    fn obstacle(&mut self, host: &str) -> Option<&'static str> {
        if self.conductors.iter().all(|conductor| conductor == host) {
            return Some("No other machine runs a compute conductor, which carries out the recovery.");
        }

        let index = *self.index.get(host)?;
        let heartbeat = std::mem::replace(&mut self.services[index].updated_at, heartbeat::expired());
        let is_outage = are_most_silent(&self.services);
        self.services[index].updated_at = heartbeat;
        is_outage.then_some("Recovery can wait while most enabled hosts are down. Start or disable them.")
    }

    /// Evacuates a server. The error says why it stays down.
    fn evacuate(&mut self, guest: &Guest) -> Result<(), String> {
        let Some(evacuee) = &guest.evacuee else { return Ok(()) };
        if let Some(refusal) = &guest.refusal {
            return Err(refusal.clone());
        }
        // A stopped server takes capacity too, but it is no outage if it finds none.
        if self.forecast.evacuate(evacuee).is_some() || !guest.should_run {
            return Ok(());
        }
        if self.explanations_left == 0 {
            return Err("No valid host was found.".into());
        }
        self.explanations_left -= 1;
        Err(self.forecast.explain(evacuee))
    }

    /// The first of a host's servers that would stay down if it failed, among those for which `counts` holds.
    fn fail(
        &mut self,
        host: &str,
        guests: &[&Guest],
        counts: impl Fn(&Guest) -> bool,
    ) -> Option<ServerProblem> {
        if let Some(obstacle) = self.obstacle(host) {
            return guests.iter().find(|guest| counts(guest)).map(|it| it.with(obstacle.into()));
        }
        let problem = self.try_order(guests, &counts);
        if problem.is_some() || guests.iter().all(|guest| !guest.is_delayed) {
            return problem;
        }

        // The delays may be over when the failure is noticed.
        let mut undelayed = guests.to_vec();
        undelayed.sort_by_key(|guest| guest.turn);
        self.try_order(&undelayed, &counts)
    }

    fn try_order(&mut self, guests: &[&Guest], counts: impl Fn(&Guest) -> bool) -> Option<ServerProblem> {
        let problem = guests.iter().find_map(|guest| {
            let reason = self.evacuate(guest).err()?;
            counts(guest).then(|| guest.with(reason))
        });
        self.forecast.undo();
        problem
    }

    /// Recovery is already due for the servers on hosts that are down, so they get the free capacity first.
    fn add_down_servers(&mut self, guests: &[Guest], result: &mut Availability) {
        self.explanations_left = EXPLAINED;
        let mut obstacles = HashMap::new();
        for guest in guests {
            let host = guest.evacuee.as_ref().map(|evacuee| evacuee.host.as_str());
            let mut problem = guest.problem.clone();
            if let Some(host) = host.filter(|host| self.running(host).is_none()) {
                let outcome = match *obstacles.entry(host).or_insert_with(|| self.obstacle(host)) {
                    Some(obstacle) => Err(obstacle.to_owned()),
                    None => self.evacuate(guest),
                };
                result.has_stranded_servers |= guest.should_run && outcome.is_err();
                let outlook = outcome.err().or(problem);
                let outlook = outlook.as_deref().unwrap_or("It is about to restart on another host.");
                problem = Some(format!("Its host {host} is down. {outlook}"));
            }

            if let Some(reason) = problem.filter(|_| guest.should_run) {
                result.down += 1;
                result.down_servers.extend((result.down <= EXPLAINED).then(|| guest.with(reason)));
            }
        }
        self.forecast.keep();
    }

    fn assess(mut self, guests: &[Guest]) -> Availability {
        let expected = guests.iter().filter(|guest| guest.should_run).count();
        let mut result = Availability { expected, ..Availability::default() };
        self.add_down_servers(guests, &mut result);

        let mut by_host: BTreeMap<&str, Vec<&Guest>> = BTreeMap::new();
        for guest in guests {
            if let Some(evacuee) = &guest.evacuee {
                by_host.entry(&evacuee.host).or_default().push(guest);
            }
        }

        self.explanations_left = EXPLAINED;
        for (host, guests) in by_host {
            let Some(node) = self.running(host).map(|service| service.node.clone()) else { continue };
            if guests.iter().any(|guest| guest.should_run) {
                result.nodes.extend(node.clone());
            }
            if let Some(server) = self.fail(host, &guests, |guest| guest.should_run) {
                result.needed_hosts.push(NeededHost { name: host.to_owned(), node, server });
            }
        }
        Availability { examined_hosts: self.forecast.examined_hosts(), ..result }
    }
}

/// Reads the service's tables, and plays through the failure of each host.
pub fn availability(database: &Database) -> BoxFuture<'_, Result<Availability>> {
    Box::pin(async move {
        let mut db = database.read().await?;
        let guests = guests(&mut db, marked()).await?;
        if guests.is_empty() {
            return Ok(Availability::default());
        }
        let simulation = Simulation::load(&mut db, &guests).await?;
        drop(db);

        let assessment = tokio::task::spawn_blocking(move || simulation.assess(&guests));
        let found = assessment.await.map_err(Error::internal)?;
        tracing::debug!(servers = found.expected, found.examined_hosts, "simulated the failure of each host");
        Ok(found)
    })
}

/// Whether a server would restart elsewhere if its host failed. `None` unless it is highly available and should run.
pub async fn can_fail_over(db: &mut Connection, server: &Server) -> Result<Option<bool>> {
    let Some(host) = server.host.as_ref().filter(|_| server.details.is_highly_available()) else {
        return Ok(None);
    };
    let guests = guests(db, marked().equal("host", host)).await?;
    let is_asked = |guest: &Guest| guest.id == server.id && guest.should_run;
    if !guests.iter().any(is_asked) {
        return Ok(None);
    }

    let mut simulation = Simulation::load(db, &guests).await?;
    Ok(Some(simulation.fail(host, &Vec::from_iter(&guests), is_asked).is_none()))
}
