//! Which back end a volume goes to: pure.

use std::collections::BTreeMap;

use serde_json::Value;

use crate::model::{Service, VolumeType, is_yes};

/// The extra spec that names the zones of a type's volumes.
const ZONES: &str = "RESKEY:availability_zones";

/// What is to be placed.
#[derive(Clone, Copy, Debug)]
pub struct Demand<'d> {
    /// In GiB.
    pub size: i64,
    /// Only there, if that is asked for.
    pub zone: Option<&'d str>,
    /// Only where its extra specs are met.
    pub kind: &'d VolumeType,
}

/// Pools that a volume is to be in, or not to be in, because others are there.
#[derive(Clone, Debug, Default)]
pub struct Hints {
    /// One of these; nothing: any.
    pub same: Option<Vec<String>>,
    /// None of these.
    pub different: Vec<String>,
}

impl Hints {
    /// Whether the volume may be in a pool.
    pub fn allow(&self, pool: &str) -> bool {
        let is = |known: &String| known == pool;
        self.same.as_ref().is_none_or(|same| same.iter().any(is)) && !self.different.iter().any(is)
    }
}

/// Whether volumes of a type may be in a zone.
pub fn may_be_in(kind: &VolumeType, zone: &str) -> bool {
    kind.spec(ZONES).is_none_or(|zones| zones.split(',').any(|known| known.trim() == zone))
}

/// The running backends of the highest rank among those that the demand allows. Free space does not count, so a full
/// store does not send volumes to a backend without replicas.
pub fn candidates<'s>(services: &'s [Service], demand: Demand<'_>) -> Vec<&'s Service> {
    let open = services.iter().filter(|service| service.accepts_volumes());
    let there = open.filter(|service| demand.zone.is_none_or(|zone| service.zone == zone));
    let mut fit: Vec<&Service> = there
        .filter(|service| may_be_in(demand.kind, &service.zone) && meets(service, demand.kind))
        .collect();
    let highest = fit.iter().map(|service| service.rank(services)).max();
    fit.retain(|service| Some(service.rank(services)) == highest);
    fit
}

/// The back end that serves the demand and has most room, given what each pool's volumes have been promised, GiB.
pub fn choose<'s>(
    services: &'s [Service],
    promised: &BTreeMap<String, i64>,
    demand: Demand<'_>,
) -> Option<&'s Service> {
    let rooms = candidates(services, demand).into_iter().map(|service| (room(service, promised), service));
    let rooms = rooms.filter(|(room, _)| *room >= as_gb(demand.size));
    rooms.max_by(|(a, _), (b, _)| a.total_cmp(b)).map(|(_, service)| service)
}

/// Like [`choose`], but among back ends that share their storage it prefers the one on `host`, and then the latest
/// heartbeat. A node that has just failed is still listed as up for a minute.
pub fn choose_near<'s>(
    host: &str,
    services: &'s [Service],
    promised: &BTreeMap<String, i64>,
    demand: Demand<'_>,
) -> Option<&'s Service> {
    let best = choose(services, promised, demand)?;
    let peers = services.iter().filter(|service| service.shares_storage_with(best));
    let peers = peers.filter_map(|peer| choose(std::slice::from_ref(peer), promised, demand));
    peers.max_by_key(|peer| (peer.machine() == host, peer.updated_at)).or(Some(best))
}

/// GiB that may still be promised there. More can be promised than there is, since few volumes are full, but nothing at all
/// once less is free than is kept so.
pub fn room(service: &Service, promised: &BTreeMap<String, i64>) -> f64 {
    let can = service.capabilities();
    let kept = can.total_capacity_gb * f64::from(can.reserved_percentage) / 100.0;
    if can.free_capacity_gb <= kept {
        return 0.0;
    }
    let promised = promised.get(&service.pool()).copied().unwrap_or(0);
    (can.total_capacity_gb - kept) * can.max_over_subscription_ratio - as_gb(promised)
}

#[expect(clippy::cast_precision_loss, reason = "sizes in GiB are far below 2^52")]
fn as_gb(size: i64) -> f64 {
    size as f64
}

/// Whether the back end is as the type's extra specs say.
pub fn meets(service: &Service, kind: &VolumeType) -> bool {
    let can = serde_json::to_value(service.capabilities()).unwrap_or_default();
    kind.extra_specs.iter().all(|(name, wanted)| {
        // Names with another scope are for drivers.
        let name = match name.split_once(':') {
            Some(("capabilities", name)) => name,
            Some(_) => return true,
            None => name.as_str(),
        };
        matches(&can[name], wanted.as_str().unwrap_or_default())
    })
}

/// The language of extra specs: an operator and what to compare with, or only the latter.
fn matches(has: &Value, wanted: &str) -> bool {
    let text = match has {
        Value::Null => return false,
        Value::String(text) => text.clone(),
        other => other.to_string(),
    };
    let (operator, operand) = wanted.trim().split_once(' ').unwrap_or(("", wanted.trim()));
    let numbers = text.parse::<f64>().ok().zip(operand.trim().parse::<f64>().ok());
    let compare = |right: fn(&f64, &f64) -> bool| numbers.is_some_and(|(has, wanted)| right(&has, &wanted));
    match operator {
        "<is>" => is_yes(&text) == is_yes(operand),
        "<in>" => text.contains(operand),
        "<or>" => wanted.split("<or>").any(|word| !word.trim().is_empty() && word.trim() == text),
        // By Cinder's definition, `=` is at least.
        "=" | ">=" => compare(f64::ge),
        "<=" => compare(f64::le),
        "==" => compare(f64::eq),
        "!=" => compare(f64::ne),
        "s==" => text == operand,
        "s!=" => text != operand,
        "s>=" => text.as_str() >= operand,
        "s>" => text.as_str() > operand,
        "s<=" => text.as_str() <= operand,
        "s<" => text.as_str() < operand,
        _ => text == wanted || (is_yes(&text) && is_yes(wanted)),
    }
}

#[cfg(test)]
mod tests {
    use kodiak_service::clock::Timestamp;
    use serde_json::json;

    use super::*;
    use crate::model::ServiceKind;

    fn service(host: &str, free: f64) -> Service {
        let capabilities = json!({
            "volume_backend_name": host, "storage_protocol": "NBD", "total_capacity_gb": 100.0, "free_capacity_gb": free,
            "max_over_subscription_ratio": 2.0, "reserved_percentage": 10, "multiattach": true,
        });
        Service {
            id: host.into(),
            kind: ServiceKind::Volume,
            host: format!("h@{host}"),
            zone: "nova".into(),
            disabled: false,
            disabled_reason: None,
            frozen: false,
            capabilities: capabilities.as_object().unwrap().clone(),
            updated_at: Timestamp::now(),
        }
    }

    fn kind(specs: Value) -> VolumeType {
        VolumeType {
            id: "t".into(),
            name: "t".into(),
            description: None,
            is_public: true,
            extra_specs: specs.as_object().unwrap().clone(),
            qos_specs_id: None,
            encryption: Default::default(),
            created_at: Timestamp::now(),
        }
    }

    #[test]
    fn a_volume_goes_where_it_may_and_most_room_is() {
        let promised = BTreeMap::from([("h@a#a".to_owned(), 50)]);
        let mut services = vec![service("a", 90.0), service("b", 50.0), service("full", 9.0)];
        services.push(Service { disabled: true, ..service("off", 99.0) });
        services.push(Service { updated_at: Timestamp(0), ..service("dead", 99.0) });
        let chosen = |size, zone, specs: Value| {
            let kind = kind(specs);
            let chosen = choose(&services, &promised, Demand { size, zone, kind: &kind });
            chosen.map(|service| service.id.clone()).unwrap_or_default()
        };
        assert_eq!(chosen(1, None, json!({})), "b");
        assert_eq!(chosen(180, None, json!({})), "b");
        assert_eq!(chosen(181, None, json!({})), "");
        assert_eq!(chosen(130, None, json!({ "volume_backend_name": "a" })), "a");
        assert_eq!(chosen(131, None, json!({ "volume_backend_name": "a" })), "");
        assert_eq!(chosen(1, Some("nova"), json!({ "capabilities:storage_protocol": "<in> NB" })), "b");
        assert_eq!(chosen(1, Some("mars"), json!({})), "");
        assert_eq!(chosen(1, None, json!({ "vendor_name": "nobody" })), "");
        assert_eq!(chosen(1, None, json!({ "RESKEY:availability_zones": "mars, nova" })), "b");
        assert_eq!(chosen(1, None, json!({ "RESKEY:availability_zones": "mars" })), "");
        assert_eq!(chosen(1, None, json!({ "driver:speed": "high", "multiattach": "<is> True" })), "b");
    }

    #[test]
    fn a_volume_is_near_one_of_some_and_far_from_all_of_others() {
        let allowed = |same: Option<&[&str]>, different: &[&str]| {
            let pools = |names: &[&str]| names.iter().map(|name| (*name).to_owned()).collect::<Vec<_>>();
            let hints = Hints { same: same.map(pools), different: pools(different) };
            ["a", "b", "c"].into_iter().filter(|pool| hints.allow(pool)).collect::<String>()
        };
        assert_eq!(allowed(None, &[]), "abc");
        assert_eq!(allowed(Some(&["a", "b"]), &["b"]), "a");
        // Those that were named are nowhere.
        assert_eq!(allowed(Some(&[]), &[]), "");
    }

    #[test]
    fn extra_specs_compare_as_cinders() {
        for (has, wanted, right) in [
            (json!("iSCSI"), "iSCSI", true),
            (json!("iSCSI"), "<or> FC <or> iSCSI", true),
            (json!("iSCSI"), "<or> FC <or> NBD", false),
            (json!(true), "<is> True", true),
            (json!(false), "<is> True", false),
            (json!(false), "<is> False", true),
            (json!(5.0), ">= 5", true),
            (json!(5.0), "== 6", false),
            (json!("b"), "s> a", true),
            (Value::Null, "x", false),
        ] {
            assert_eq!(matches(&has, wanted), right, "{has} {wanted}");
        }
    }
}
