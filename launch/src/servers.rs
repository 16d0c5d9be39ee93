//! Flavors, and the creation of servers.

use std::collections::BTreeMap;

use base64::Engine;
use base64::engine::general_purpose::STANDARD;
use http::StatusCode;
use serde::Deserialize;
use serde_json::{Value, json};

use crate::api::{COMPUTE, Cloud, Error, IMAGE, Named, Request, Result, choose};
use crate::root_disk::{MAPPINGS, RootPlan};
use crate::{Key, NetworkChoice, RootDisk, Size, Source, Volume};

/// The metadata item that keeps the image's login user, for when the image is deleted.
pub(crate) const LOGIN_USER: &str = "login_user";

/// The size of a server.
#[derive(Clone, Debug, Deserialize)]
#[non_exhaustive]
pub struct Flavor {
    /// The id.
    pub id: String,
    /// The name.
    pub name: String,
    /// Virtual CPUs.
    pub vcpus: u64,
    /// Memory in MiB.
    pub ram: u64,
    /// The root disk in GiB. 0 stands for the image's size.
    pub disk: u64,
    #[serde(default, rename = "OS-FLV-EXT-DATA:ephemeral")]
    pub(crate) ephemeral_gib: u64,
}

impl Source {
    /// The first of these flavors that has enough disk and memory.
    pub fn flavor<'a>(&self, flavors: &'a [Flavor]) -> Option<&'a Flavor> {
        flavors.iter().find(|flavor| flavor.disk > 0 && self.fits(flavor))
    }

    pub(crate) fn fits(&self, flavor: &Flavor) -> bool {
        (flavor.disk == 0 || flavor.disk >= self.disk_gib) && flavor.ram >= self.ram_mib
    }
}

/// What the user asks for.
#[derive(Clone, Debug)]
#[non_exhaustive]
pub struct Launch {
    /// The server's name. Several servers get the suffixes `-1`, `-2` and so on.
    pub name: String,
    /// What it starts from.
    pub source: Source,
    /// A name or id. Default: that of a backup's server, or the smallest flavor that fits.
    pub flavor: Option<String>,
    /// Instead of `flavor`.
    pub size: Size,
    /// Default: no key.
    pub key: Option<Key>,
    /// Default: [`NetworkChoice::Default`].
    pub network: NetworkChoice,
    /// Names or ids. Default: the group `default`.
    pub security_groups: Vec<String>,
    /// Whether [`Cloud::allow_ssh`] will follow. Default: true.
    pub ssh: bool,
    /// The number of servers. Default: 1.
    pub count: u64,
    /// A cloud-init file or a script.
    pub user_data: Vec<u8>,
    /// Whether its disks are in the object store, and it restarts elsewhere when its host fails. Default: false.
    pub highly_available: bool,
    /// Default: [`RootDisk::Default`].
    pub root_disk: RootDisk,
    /// Whether it boots with UEFI, whatever its image or volume says. Default: false.
    pub uefi: bool,
    /// Whether `source` is a volume.
    pub(crate) boots_volume: bool,
}

impl Launch {
    /// One server with the defaults.
    pub fn new(name: &str, source: Source) -> Launch {
        Launch {
            name: name.to_owned(),
            source,
            flavor: None,
            size: Size::default(),
            key: None,
            network: NetworkChoice::Default,
            security_groups: Vec::new(),
            ssh: true,
            count: 1,
            user_data: Vec::new(),
            highly_available: false,
            root_disk: RootDisk::Default,
            uefi: false,
            boots_volume: false,
        }
    }

    /// One server that boots from an existing volume. Deleting the server keeps the volume.
    pub fn from_volume(name: &str, volume: &Volume) -> Launch {
        Launch { boots_volume: true, ..Launch::new(name, volume.into()) }
    }
}

/// The settings in a backup that compute leaves to the client. Both are ids.
#[derive(Default, Deserialize)]
#[serde(default)]
struct Recorded {
    flavor: String,
    networks: Vec<String>,
}

/// A launch that waits only for its image.
pub struct Prepared {
    /// The image's id. It is empty if the server boots from an existing volume.
    pub image: String,
    request: Value,
    root: RootPlan,
}

/// A server in the compute service.
#[derive(Clone, Debug, Deserialize)]
pub struct Server {
    /// The id.
    pub id: String,
    /// The name.
    pub name: String,
    /// Nova's status, such as `BUILD` or `ACTIVE`.
    pub status: String,
    /// The key pair that it was launched with.
    pub key_name: Option<String>,
    /// Its project's id.
    pub tenant_id: String,
    /// An object with an id, or "" for a server that boots from a volume.
    pub(crate) image: Value,
    pub(crate) metadata: BTreeMap<String, String>,
    #[serde(default)]
    fault: Value,
    host_status: Option<String>,
    #[serde(rename = "OS-EXT-STS:task_state")]
    task_state: Option<String>,
    #[serde(default)]
    flavor: Value,
    #[serde(default)]
    addresses: BTreeMap<String, Vec<Value>>,
    #[serde(default, rename = "os-extended-volumes:volumes_attached")]
    pub(crate) volumes: Vec<Named>,
}

/// Whether a server's host is down, by the `host_status` and the code of the `fault` that the API shows.
#[doc(hidden)]
pub fn is_host_down(status: &str, host_status: Option<&str>, fault_code: Option<u64>) -> bool {
    match host_status {
        Some("UNKNOWN" | "DOWN") => true,
        // A disabled host has this status, whether it is up or down.
        Some("MAINTENANCE") => status == "ACTIVE" && fault_code == Some(503),
        _ => false,
    }
}

impl Server {
    /// Whether its host is down. Its status is then the last one that the host reported.
    pub fn is_host_down(&self) -> bool {
        is_host_down(&self.status, self.host_status.as_deref(), self.fault["code"].as_u64())
    }

    /// The name that its flavor had when the server got it.
    pub fn flavor_name(&self) -> &str {
        self.flavor["original_name"].as_str().unwrap_or_default()
    }

    /// Compares the sizes too, because operators change a flavor by creating another with the same name.
    pub fn has_flavor(&self, flavor: &Flavor) -> bool {
        let sizes = [
            ("vcpus", flavor.vcpus),
            ("ram", flavor.ram),
            ("disk", flavor.disk),
            ("ephemeral", flavor.ephemeral_gib),
        ];
        self.flavor_name() == flavor.name && sizes.into_iter().all(|(key, size)| self.flavor[key] == size)
    }

    /// Its fixed and floating IPs.
    pub fn addresses(&self) -> Vec<&str> {
        self.addresses.values().flatten().filter_map(|address| address["addr"].as_str()).collect()
    }

    /// The change in progress, such as `powering-off`.
    pub fn task(&self) -> Option<&str> {
        self.task_state.as_deref()
    }

    /// Why its status is `ERROR`.
    pub fn fault(&self) -> Option<&str> {
        self.fault["message"].as_str()
    }

    /// The name, or the id if `kodiak ssh` would take a part of the name for an option or a user.
    pub fn ssh_name(&self) -> &str {
        if self.name.starts_with('-') || self.name.contains('@') { &self.id } else { &self.name }
    }

    /// Whether its guest stays unreachable until the user acts.
    pub fn is_stopped(&self) -> bool {
        ["SHUTOFF", "PAUSED", "SUSPENDED", "SHELVED", "SHELVED_OFFLOADED", "ERROR"].contains(&&*self.status)
    }

    /// Whether an action that starts its guest is in progress. The status changes only when that action ends.
    pub fn is_starting(&self) -> bool {
        matches!(self.task(), Some("powering-on" | "unpausing" | "resuming" | "unshelving" | "spawning"))
            || matches!(self.task(), Some("rebuilding" | "rescuing" | "unrescuing"))
    }

    /// Whether it is still being created. The status `ERROR` is an error.
    pub fn is_building(&self) -> Result<bool> {
        if self.status == "ERROR" {
            let reason = self.fault().unwrap_or_default();
            return Err(Error::new(
                StatusCode::CONFLICT,
                format!("The server {} failed. {reason}", self.name),
            ));
        }
        Ok(self.status == "BUILD")
    }
}

/// A guest runs no script that starts with a byte-order mark, or whose first line ends in CRLF.
fn encode_user_data(data: &[u8]) -> String {
    let data = data.strip_prefix("\u{feff}".as_bytes()).unwrap_or(data);
    match std::str::from_utf8(data) {
        Ok(script) if script.starts_with("#!") => STANDARD.encode(script.replace("\r\n", "\n")),
        _ => STANDARD.encode(data),
    }
}

impl Cloud {
    /// The project's flavors, the smallest first.
    pub async fn flavors(&self) -> Result<Vec<Flavor>> {
        let mut flavors: Vec<Flavor> = self.list(COMPUTE, "flavors", &[]).await?;
        flavors.sort_by_key(|flavor| (flavor.ram, flavor.vcpus, flavor.disk));
        Ok(flavors)
    }

    async fn recorded(&self, launch: &Launch) -> Result<Recorded> {
        if launch.boots_volume || launch.source.entry.is_some() {
            return Ok(Recorded::default());
        }
        let request = Request::get(IMAGE, &["images", &launch.source.id]);
        let text: Option<String> = self.fetch(request, "kodiak_server").await?;
        Ok(text.and_then(|text| serde_json::from_str(&text).ok()).unwrap_or_default())
    }

    /// By default, a restored server gets those of its networks that still exist.
    async fn choose_networks(&self, launch: &Launch, recorded: &Recorded) -> Result<Vec<String>> {
        if matches!(launch.network, NetworkChoice::Default) && !recorded.networks.is_empty() {
            let usable = self.networks().await?;
            let mut networks = recorded.networks.clone();
            networks.retain(|id| usable.iter().any(|network| network.id == *id));
            if !networks.is_empty() {
                return Ok(networks);
            }
        }
        Ok(Vec::from_iter(self.choose_network(&launch.network).await?))
    }

    /// Checks the launch, creates what it needs and starts the image's import. A later launch reuses all of that.
    pub async fn prepare(&self, launch: &Launch) -> Result<Prepared> {
        let recorded = self.recorded(launch).await?;
        let flavor = self.choose_flavor(launch, &recorded.flavor).await?;
        let mut request = json!({
            "name": launch.name,
            "flavorRef": flavor.id,
            "networks": "none",
            "min_count": launch.count,
            "max_count": launch.count,
            "return_reservation_id": true,
        });
        let root = self.plan_root(launch, flavor).await?;
        if let Some(key) = &launch.key {
            request["key_name"] = self.key_pair(key).await?.into();
        }
        let networks = self.choose_networks(launch, &recorded).await?;
        if let Some(network) = networks.first() {
            if launch.ssh {
                self.refuse_internal(network).await?;
                self.route_out(network).await?;
            }
            request["networks"] = networks.iter().map(|id| json!({ "uuid": id })).collect();
            request["security_groups"] =
                launch.security_groups.iter().map(|it| json!({ "name": it })).collect();
        } else if launch.ssh {
            return Err(Error::invalid(
                "A server without a network is not reachable by ssh. Choose a network, or turn ssh off.",
            ));
        }
        if !launch.user_data.is_empty() {
            request["user_data"] = encode_user_data(&launch.user_data).into();
        }
        if let Some(user) = &launch.source.login_user {
            request["metadata"] = json!({ LOGIN_USER: user });
        }
        if launch.highly_available {
            request["metadata"]["HA_Enabled"] = "True".into();
        }
        if launch.uefi {
            request["kodiak:firmware"] = "uefi".into();
        }
        if launch.boots_volume {
            request[MAPPINGS] = json!([{
                "source_type": "volume",
                "uuid": launch.source.id,
                "destination_type": "volume",
                "boot_index": 0,
            }]);
            return Ok(Prepared { image: String::new(), request, root });
        }
        let image = match &launch.source.entry {
            Some(entry) => self.import_entry(entry).await?,
            None => launch.source.id.clone(),
        };
        request["imageRef"] = image.as_str().into();
        Ok(Prepared { image, request, root })
    }

    /// Creates the servers, without waiting for them to start. The image must be ready.
    pub async fn create_servers(&self, prepared: &Prepared) -> Result<Vec<Server>> {
        let mut server = prepared.request.clone();
        if server.get(MAPPINGS).is_none() {
            self.place_root(&prepared.root, &prepared.image, &mut server).await?;
        }
        let request = Request::post(COMPUTE, &["servers"], json!({ "server": server }));
        let reservation: String = self.fetch(request, "reservation_id").await?;
        self.list(COMPUTE, "servers", &[("reservation_id", &reservation)]).await
    }

    /// All of the project's servers.
    pub async fn servers(&self) -> Result<Vec<Server>> {
        self.list(COMPUTE, "servers", &[]).await
    }

    pub(crate) async fn root_volume_id(&self, server: &Server) -> Result<Option<String>> {
        if server.volumes.is_empty() {
            return Ok(None);
        }
        let request = Request::get(COMPUTE, &["servers", &server.id, "os-volume_attachments"]);
        let attachments: Vec<Value> = self.fetch(request, "volumeAttachments").await?;
        let root = attachments.iter().find(|attachment| attachment["device"] == "/dev/vda");
        Ok(root.and_then(|root| root["volumeId"].as_str()).map(str::to_owned))
    }

    /// The server with this id.
    pub async fn server(&self, id: &str) -> Result<Server> {
        self.fetch(Request::get(COMPUTE, &["servers", id]), "server").await
    }

    /// The project's servers with exactly this name.
    pub async fn servers_named(&self, name: &str) -> Result<Vec<Server>> {
        // The filter is a regular expression.
        let pattern = name.replace(|letter: char| letter.is_ascii_punctuation() && letter != '-', ".");
        let mut servers: Vec<Server> = self.list(COMPUTE, "servers", &[("name", &pattern)]).await?;
        servers.retain(|server| server.name == name);
        Ok(servers)
    }

    /// The project's one server with this name or id.
    pub async fn find_server(&self, wanted: &str) -> Result<Server> {
        let mut servers = self.servers_named(wanted).await?;
        // An id takes precedence over another server's name.
        let may_be_id = wanted.len() >= 32 && wanted.chars().all(|it| it.is_ascii_hexdigit() || it == '-');
        if servers.is_empty() || may_be_id {
            servers = self.servers().await?;
        }
        choose("server", wanted, servers, |it| [&it.id, &it.name])
    }
}
