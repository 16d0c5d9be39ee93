//! Finds the best host without loading every host.
//!
//! An index orders the hosts by free memory, which is also how [`choose`] weighs them. If one of the first few passes
//! all filters, no later one is better. Only a refusal loads every host, because it has to explain itself.

use kodiak_service::Result;
use kodiak_service::db::Connection;

use super::filters::{Request, choose};
use super::{Choice, Chosen};
use crate::model::host::HostState;
use crate::store::hosts;

/// How many hosts are loaded in full.
const SHORTLIST: usize = 4;
/// How many names are read in each attempt. The second is for an aggregate that is fuller than the rest.
const DEPTHS: [i64; 2] = [16, i64::MAX];

pub async fn best(db: &mut Connection, request: &Request) -> Result<Choice> {
    let aggregates = hosts::aggregates(db).await?;
    if let Some(host) = &request.host {
        let states = hosts::states_of(db, &[host.as_str()], &aggregates).await?;
        if states.is_empty() {
            return Ok(Err(format!("No valid host was found. There is no host named {host}.")));
        }
        return Ok(decide(request, &states));
    }
    let metadata = hosts::metadata_by_host(&aggregates);
    let zone = request.zone.as_deref().and_then(|name| hosts::Zone::new(name, &aggregates));
    for depth in DEPTHS {
        let available = hosts::available(db, request.more, zone.as_ref(), depth).await?;
        let mut names: Vec<&str> = Vec::new();
        for host in &available {
            let metadata = metadata.get(host.name.as_str()).map(Vec::as_slice).unwrap_or_default();
            if names.len() < SHORTLIST && request.favours(&host.name, &host.default_zone, metadata) {
                names.push(&host.name);
            }
        }
        if request.attraction() > 0 {
            names.extend(request.member_hosts.iter().map(String::as_str));
        }
        let states = hosts::states_of(db, &names, &aggregates).await?;
        if let Some(state) = choose(request, &states).ok().filter(|state| state.host.connected) {
            return Ok(Ok(chosen(state)));
        }
    }
    Ok(decide(request, &hosts::states(db).await?))
}

fn chosen(state: &HostState) -> Chosen {
    Chosen { host: state.host.name.clone(), zone: state.zone().into() }
}

fn decide(request: &Request, states: &[HostState]) -> Choice {
    choose(request, states).map(chosen)
}

#[cfg(test)]
mod tests {
    use kodiak_service::clock::Timestamp;
    use kodiak_service::db::{Record, Stored, Write};
    use kodiak_service::testing::on_each_database;
    use rand::rngs::StdRng;
    use rand::{RngExt, SeedableRng};

    use super::*;
    use crate::model::AggregateId;
    use crate::model::guest::Inventory;
    use crate::model::host::{Aggregate, Allocation, Report, Resources, ZONE_KEY};
    use crate::model::project::{GroupPolicy, ServerGroup};
    use crate::store::MIGRATIONS;

    const HOSTS: i64 = 40;

    /// The hosts with the least memory are the zone `east`, so that it is at the end of the index.
    async fn add_hosts(db: &mut Write, random: &mut StdRng) {
        for number in 0..HOSTS {
            let (name, now) = (format!("h{number}"), Timestamp::now());
            let (vcpus, memory_mib) = (random.random_range(1..8), 1000 + number * 100);
            let report = Report {
                zone: "nova".into(),
                inventory: Inventory { vcpus, memory_mib, disk_gib: 10, ..Inventory::default() },
                allocation: Allocation {
                    cpu_ratio: 4.0,
                    ram_ratio: 1.0,
                    disk_ratio: 1.0,
                    reserved_memory_mib: 0,
                },
                address: None,
                network: "ovn".into(),
                started_at: now,
            };
            hosts::record_report(db, &name, None, &report).await.unwrap();
            match random.random_range(0..8) {
                0 => hosts::disconnect(db, &name).await.unwrap(),
                1 => hosts::end_session(db, &name).await.unwrap(),
                _ => {}
            }
        }
        let east = Aggregate {
            id: AggregateId::random(),
            number: 1,
            name: "east".into(),
            hosts: (0..10).map(|number| format!("h{number}")).collect(),
            metadata: Stored([(ZONE_KEY.into(), "east".into())].into()),
            created_at: Timestamp::now(),
            updated_at: None,
        };
        east.insert(db).await.unwrap();
    }

    fn request(random: &mut StdRng) -> Request {
        let mut names = |most: usize| -> Vec<String> {
            (0..random.random_range(0..=most))
                .map(|_| format!("h{}", random.random_range(0..HOSTS)))
                .collect()
        };
        let (excluded, member_hosts) = (names(10), names(5));
        let group = GroupPolicy::ALL.get(random.random_range(0..6)).map(|policy| ServerGroup {
            id: "g".into(),
            project_id: "p".into(),
            user_id: "u".into(),
            name: "g".into(),
            policy: *policy,
            max_per_host: None,
            created_at: Timestamp(0),
        });
        let (vcpus, memory_mib) = (random.random_range(1..8), random.random_range(1..3000));
        let size = Resources { vcpus, memory_mib, disk_gib: 1 };
        let zone = [None, Some("nova".into()), Some("east".into())][random.random_range(0..3)].clone();
        Request { more: size, whole: size, zone, excluded, member_hosts, group, ..Request::default() }
    }

    #[tokio::test]
    async fn the_shortlist_decides_as_a_look_at_every_host_does() {
        on_each_database(async |database| {
            database.migrate("compute", MIGRATIONS).await.unwrap();
            let (mut db, mut random) = (database.write().await.unwrap(), StdRng::seed_from_u64(1));
            add_hosts(&mut db, &mut random).await;
            let (all, mut placed) = (hosts::states(&mut db).await.unwrap(), 0);
            for _ in 0..200 {
                let request = request(&mut random);
                let found = best(&mut db, &request).await.unwrap().map(|it| it.host);
                assert_eq!(found, decide(&request, &all).map(|it| it.host));
                placed += usize::from(found.is_ok());
            }
            assert!((50..200).contains(&placed), "{placed}");
        })
        .await;
    }
}
