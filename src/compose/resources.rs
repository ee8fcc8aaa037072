//! What services share: volumes, networks, configs and secrets.

use raptor_model::lease::FAILOVER_MIN;
use raptor_model::service::{
    Mount, MountSource, NetworkSpec, Replicas, Runtime, SecretMount, VolumeSpec,
};
use raptor_model::snapshot::{CopyPolicy, INTERVAL_MIN, is_plain_name, is_valid_name};
use raptor_model::time::millis;
use raptor_model::{Name, ServiceSpec};
use zeroize::Zeroizing;

use crate::load::join;
use crate::read::Reader;
use crate::yaml::{Map, Node, Place};
use crate::{NewSecret, SecretFile, fields, mounts, project_paths};

/// Permissions of configs that name none.
const CONFIG_MODE: u32 = 0o444;
/// Permissions of secrets that name none.
pub(super) const SECRET_MODE: u32 = 0o444;

/// The value of `failover` with which only a person recovers a volume.
const MANUAL: &str = "manual";

/// `external: true`, or the old `external: {name: NAME}`.
fn external(reader: &mut Reader<'_>, map: &Map) -> (bool, Option<String>) {
    let name = map.get("name").and_then(|node| reader.notes.text(node));
    match map.get("external") {
        None => (false, name),
        Some(node) if node.map().is_some() => {
            (true, node.get("name").and_then(Node::text).map(str::to_owned).or(name))
        }
        Some(node) => (reader.notes.flag(node).unwrap_or(false), name),
    }
}

pub(super) fn read_volumes(reader: &mut Reader<'_>) {
    let known = ["driver", "driver_opts", "external", "labels", "name"];
    let own = reader.root.get("x-raptor").and_then(|node| reader.notes.section(node, &["volumes"]));
    if let Some(defaults) = own.and_then(|own| own.get("volumes")) {
        read_copy_policy(reader, "", defaults);
    }
    let Some(volumes) = reader.root.get("volumes").and_then(Node::map) else { return };
    for (key, node) in volumes {
        let mut volume = VolumeSpec::default();
        if let Some(map) = reader.notes.section(node, &known) {
            (volume.external, volume.name) = external(reader, map);
            if volume.external && volume.name.is_none() {
                volume.name = Some(key.clone());
            }
            let notes = &mut reader.notes;
            let driver = map.get("driver").and_then(|node| notes.text(node));
            volume.driver = driver.filter(|driver| driver != "local");
            if let Some(node) = map.get("driver_opts") {
                volume.driver_options = notes.plain_pairs(node);
            }
            volume.labels =
                map.get("labels").map(|node| notes.plain_pairs(node)).unwrap_or_default();
            if let Some(node) = map.get("x-raptor") {
                let policy = read_copy_policy(reader, key, node);
                if is_foreign(&volume)
                    && policy != CopyPolicy::default()
                    && policy.copies != Some(0)
                {
                    let reason = "raptor copies no volume that is external or has a driver";
                    reader.notes.refuse(node.place, reason, "Remove its `x-raptor`");
                }
            }
        }
        // The name becomes a directory, and an argument of the commands that hints suggest.
        let is_valid = volume.name.as_deref().map_or(is_plain_name(key), is_valid_name);
        if !is_valid && !is_foreign(&volume) {
            let remedy = "Use letters, digits, '_', '.' and '-', and begin with a letter or digit";
            reader.notes.refuse(node.place, "the volume has an invalid name", remedy);
        }
        reader.reading.app.volumes.insert(key.clone(), volume);
    }
}

/// raptor copies no such volume.
fn is_foreign(volume: &VolumeSpec) -> bool {
    volume.external || volume.driver.is_some() || !volume.driver_options.is_empty()
}

/// Stores `{copies: 1, every: 5m, pause: 1s}` for the volume `key`, or for all if that is empty.
fn read_copy_policy(reader: &mut Reader<'_>, key: &str, node: &Node) -> CopyPolicy {
    let notes = &mut reader.notes;
    let Some(map) = notes.section(node, fields::COPY_POLICY) else {
        return CopyPolicy::default();
    };
    let is_time =
        |node: &Node| node.text().is_some_and(|it| it.starts_with(|c: char| c.is_ascii_digit()));
    let is_manual = !map.get("failover").is_some_and(is_time);
    if let Some(node) = map.get("failover").filter(|it| is_manual && it.text() != Some(MANUAL)) {
        notes.refuse(node.place, "`failover` is `manual`, or a time such as `2m`", "");
    }
    let mut duration = |name: &str, (least, most): (u64, u64), range: &str| {
        let (node, value) = map.get(name).and_then(|it| Some((it, notes.duration_ms(it)?)))?;
        if !(least..=most).contains(&value) {
            notes.refuse(node.place, format!("`{name}` must be between {range}"), "");
        }
        Some(value)
    };
    let failover = (millis(FAILOVER_MIN), 24 * 3_600_000);
    let policy = CopyPolicy {
        failover_ms: if is_manual { None } else { duration("failover", failover, "20s and 24h") },
        every_ms: duration("every", (millis(INTERVAL_MIN), 168 * 3_600_000), "10s and 168h"),
        pause_ms: duration("pause", (1, 600_000), "1ms and 10m"),
        copies: map.get("copies").and_then(|node| notes.number(node)),
    };
    if policy != CopyPolicy::default() {
        reader.reading.app.copy_policies.insert(key.to_owned(), policy);
    }
    policy
}

/// An app's data on one member fails over together, so `failover` must fit all of it.
pub(super) fn check_failover(reader: &mut Reader<'_>) {
    let (root, app) = (reader.root, &reader.reading.app);
    let defaults = root.get("x-raptor").and_then(|node| node.get("volumes"));
    let volumes = root.get("volumes").and_then(Node::map).into_iter().flatten();
    let settings = volumes.filter_map(|(key, node)| Some((key.as_str(), node.get("x-raptor")?)));
    let policy = |key: &str| app.copy_policies.get(key).copied().unwrap_or_default();
    let named: Vec<(&str, Option<u64>, &Node)> =
        (defaults.map(|node| ("", node)).into_iter().chain(settings))
            .filter_map(|(key, node)| Some((key, policy(key).failover_ms, node.get("failover")?)))
            .collect();
    let Some(&(key, time, node)) = named.iter().find(|(_, time, _)| time.is_some()) else { return };
    // A volume that no service uses may be that of a profile which is not active.
    let uses = |service: &ServiceSpec, key: &str| {
        key.is_empty()
            || !app.volumes.contains_key(key)
            || service.mounts.iter().any(|mount| mount.volume() == Some(key))
    };
    let is_copied = |key: &str| policy(key).or(policy("")).copies != Some(0);
    let services = app.services.iter().filter(|(_, it)| it.replicas != Replicas::Global);
    let mut mounts =
        services.flat_map(|(name, it)| it.mounts.iter().map(move |mount| (name, mount)));
    // A volume binds a service to its member even if that only reads it.
    let left_behind = mounts.find_map(|(service, mount)| match &mount.source {
        MountSource::HostPath { path } => mount.is_local_data().then_some((service, path.as_str())),
        _ => Some((
            service,
            mount.volume().filter(|key| app.volumes.get(*key).is_some_and(is_foreign))?,
        )),
    });
    let (reason, advice) = if named.iter().any(|(_, other, _)| *other != time) {
        let reason =
            "the volumes of an app fail over together, so `failover` must be the same at all";
        (reason.to_owned(), "Write it once, in `x-raptor.volumes` at the top of the file")
    } else if !is_copied(key) && (!key.is_empty() || !app.volumes.keys().any(|it| is_copied(it))) {
        ("`failover` needs a copy".to_owned(), "Remove `copies: 0`")
    } else if !app.services.values().any(|it| it.replicas != Replicas::Global && uses(it, key)) {
        ("`failover` has no effect: only global services have this data".to_owned(), "Remove it")
    } else if let Some((service, data)) = left_behind {
        let reason = format!("`failover` cannot take {data} along, which {service} uses");
        (reason, "Use a volume that raptor copies; a path of the machine may be mounted with `:ro`")
    } else {
        return;
    };
    reader.notes.refuse(node.place, reason, advice);
}

pub(super) fn read_networks(reader: &mut Reader<'_>) {
    let known = [
        "attachable",
        "driver",
        "driver_opts",
        "enable_ipv4",
        "enable_ipv6",
        "external",
        "internal",
        "ipam",
        "labels",
        "name",
    ];
    let Some(networks) = reader.root.get("networks").and_then(Node::map) else { return };
    for (key, node) in networks {
        let mut network = NetworkSpec::default();
        if let Some(map) = reader.notes.section(node, &known) {
            let is_external;
            (is_external, network.name) = external(reader, map);
            if is_external && network.name.is_none() {
                network.name = Some(key.clone());
            }
            let notes = &mut reader.notes;
            let internal = map.get("internal").and_then(|node| notes.flag(node));
            network.internal = internal.unwrap_or(false);
            network.labels =
                map.get("labels").map(|node| notes.plain_pairs(node)).unwrap_or_default();
        }
        reader.reading.app.networks.insert(key.clone(), network);
    }
}

/// One entry of a service's `configs` or `secrets`.
struct Grant<'r> {
    place: Place,
    key: String,
    target: Option<String>,
    uid: Option<u32>,
    gid: Option<u32>,
    mode: Option<u32>,
    /// What it refers to at the top level.
    declared: &'r Map,
}

fn grants<'r>(reader: &mut Reader<'r>, service: &Map, section: &str) -> Vec<Grant<'r>> {
    service.get(section).map_or_else(Vec::new, |list| grants_of(reader, list.items(), section))
}

fn grants_of<'r>(reader: &mut Reader<'r>, items: &[Node], section: &str) -> Vec<Grant<'r>> {
    let mut grants = Vec::new();
    let declared = reader.root.get(section).and_then(Node::map);
    let notes = &mut reader.notes;
    for item in items {
        let known = ["gid", "mode", "source", "target", "uid"];
        let long = if item.text().is_some() { None } else { notes.section(item, &known) };
        let key = long.and_then(|map| map.get("source")).or(Some(item)).and_then(Node::text);
        let key = key.unwrap_or_default().to_owned();
        let Some(node) = declared.and_then(|declared| declared.get(&key)) else {
            let reason = format!("{key:?} is not declared");
            notes.refuse(
                item.place,
                reason,
                &format!("Add it below `{section}:` at the top level"),
            );
            continue;
        };
        let known = [
            "content",
            "driver",
            "driver_opts",
            "environment",
            "external",
            "file",
            "labels",
            "name",
            "template_driver",
        ];
        let Some(declared) = notes.section(node, &known) else {
            notes.refuse(node.place, format!("{key} has no value"), "Add `file: PATH`");
            continue;
        };
        let field = |name: &str| long.and_then(|map| map.get(name));
        grants.push(Grant {
            place: item.place,
            target: field("target").and_then(|node| notes.text(node)),
            uid: field("uid").and_then(|node| notes.number(node)),
            gid: field("gid").and_then(|node| notes.number(node)),
            mode: field("mode").and_then(|node| notes.mode(node)),
            key,
            declared,
        });
    }
    grants
}

/// A value that the Compose file contains, or a variable of the person.
fn inline_value(reader: &mut Reader<'_>, declared: &Map) -> Option<String> {
    if let Some(node) = declared.get("content") {
        return reader.notes.text(node);
    }
    let node = declared.get("environment")?;
    let name = reader.notes.text(node)?;
    let value = reader.notes.variable(node.place, &name);
    if value.is_none() {
        let reason = format!("the variable {name} is not set");
        reader.notes.refuse(node.place, reason, "Set it in `.env`");
    }
    value
}

pub(super) fn read_configs(reader: &mut Reader<'_>, service: &Map, spec: &mut ServiceSpec) {
    for grant in grants(reader, service, "configs") {
        let source = if let Some(node) = grant.declared.get("file") {
            let Some(source) = config_file(reader, &grant, node) else { continue };
            source
        } else if let Some(text) = inline_value(reader, grant.declared) {
            inline_config(&grant, text)
        } else {
            if !grant.declared.contains_key("environment") {
                let reason = format!("the config {} has no value here", grant.key);
                reader.notes.refuse(
                    grant.place,
                    reason,
                    "Add `file: PATH` or `content: TEXT` to it",
                );
            }
            continue;
        };
        let target = mounts::target_in(spec, grant.target.as_ref().unwrap_or(&grant.key));
        let mount = Mount { target, source, read_only: true, options: Vec::new() };
        mounts::add(&mut spec.mounts, mount);
    }
}

fn inline_config(grant: &Grant<'_>, text: String) -> MountSource {
    let mode = grant.mode.unwrap_or(CONFIG_MODE);
    MountSource::Inline { text, mode, uid: grant.uid, gid: grant.gid }
}

fn config_file(reader: &mut Reader<'_>, grant: &Grant<'_>, node: &Node) -> Option<MountSource> {
    let written = reader.notes.text(node)?;
    let path = project_paths::absolute(reader, &written, node.place);
    project_paths::require(reader, &path, &written, node.place);
    if project_paths::is_absolute(&written) {
        // It is a file of the person, but has no place in the project folder.
        let text = reader.files.read(&path).unwrap_or_else(|reason| {
            let advice = "Put it into the project folder, and write a relative path";
            reader.notes.refuse(node.place, format!("{written}: {reason}"), advice);
            None
        });
        return Some(inline_config(grant, text?));
    }
    if grant.mode.or(grant.uid).or(grant.gid).is_some() {
        let reason = "`uid`, `gid` and `mode` are ignored for a config from a file, as in Compose";
        reader.notes.warn(grant.place, reason, "Give them to the file itself");
    }
    Some(project_paths::source(reader, &path, false))
}

pub(super) fn read_secrets(reader: &mut Reader<'_>, service: &Map, spec: &mut ServiceSpec) {
    for grant in grants(reader, service, "secrets") {
        let (is_external, name) = external(reader, grant.declared);
        let target = join("/run/secrets", grant.target.as_ref().unwrap_or(&grant.key));
        if let Some((folder, name)) = target.rsplit_once('/')
            && folder != "/run/secrets"
            && spec.runtime == Runtime::Process
        {
            let reason = format!("a process finds {target} at $CREDENTIALS_DIRECTORY/{name}");
            reader.notes.warn(grant.place, reason, "");
        }
        let mut mount = SecretMount {
            secret: secret_name(&name.unwrap_or_else(|| grant.key.clone())),
            target,
            uid: grant.uid,
            gid: grant.gid,
            mode: grant.mode.unwrap_or(SECRET_MODE),
            is_base64: false,
        };
        if !is_external {
            let Some(file) = secret_value(reader, &grant) else { continue };
            mount.secret = secret_name(&format!("{}-{}", reader.reading.app.name, grant.key));
            // Compose mounts the person's file itself. Who names a mode expects the task's user as the owner,
            // and a process has no other user that could read it.
            let keeps_owner = grant.mode.is_none() && spec.runtime != Runtime::Process;
            let (uid, gid) = file.owner.filter(|_| keeps_owner).unzip();
            (mount.uid, mount.gid) = (grant.uid.or(uid), grant.gid.or(gid));
            mount.mode = grant.mode.unwrap_or(file.mode);
            let text = std::str::from_utf8(&file.content);
            mount.is_base64 = text.is_err();
            let value =
                text.map_or_else(|_| data_encoding::BASE64.encode(&file.content), str::to_owned);
            seal(reader, grant.place, &mount.secret, Zeroizing::new(value));
        }
        // A later file replaces what an earlier one put at the same place.
        spec.secrets.retain(|other| other.target != mount.target);
        spec.secrets.push(mount);
    }
}

/// The cluster's name for the secret that an option of `x-ports` names. No task gets it.
pub(super) fn route_secret(reader: &mut Reader<'_>, node: &Node) -> Option<String> {
    reader.notes.text(node)?;
    let grant = grants_of(reader, std::slice::from_ref(node), "secrets").pop()?;
    if let (true, name) = external(reader, grant.declared) {
        return Some(secret_name(&name.unwrap_or(grant.key)));
    }
    let value = String::from_utf8_lossy(&secret_value(reader, &grant)?.content).into_owned();
    let name = secret_name(&format!("{}-{}", reader.reading.app.name, grant.key));
    seal(reader, grant.place, &name, Zeroizing::new(value));
    Some(name)
}

fn secret_value(reader: &mut Reader<'_>, grant: &Grant<'_>) -> Option<SecretFile> {
    let Some(node) = grant.declared.get("file") else {
        let value = inline_value(reader, grant.declared);
        if value.is_none() && !grant.declared.contains_key("environment") {
            let advice = "Add `file: PATH`, or `external: true` for one of `raptor secret`";
            let reason = format!("the secret {} has no value", grant.key);
            reader.notes.refuse(grant.place, reason, advice);
        }
        return value.map(SecretFile::from);
    };
    let written = reader.notes.text(node)?;
    let path = join(reader.notes.folder(node.place), &written);
    let reason = match reader.files.read_secret(&path) {
        Ok(Some(file)) => return Some(file),
        Ok(None) => format!("the file {written} is not there"),
        Err(reason) => format!("{written}: {reason}"),
    };
    reader.notes.refuse(node.place, reason, "");
    None
}

/// Notes a secret to store. Two different ones must not meet under one name.
fn seal(reader: &mut Reader<'_>, place: Place, name: &str, value: Zeroizing<String>) {
    let secrets = &mut reader.reading.secrets;
    match secrets.iter().find(|secret| secret.name == name) {
        Some(other) if other.value != value => {
            let reason = format!("two secrets of this app would both be called {name}");
            reader.notes.refuse(place, reason, "Rename one of them");
        }
        Some(_) => {}
        None => secrets.push(NewSecret { name: name.to_owned(), value }),
    }
}

/// The name of a secret in the cluster, which allows no `_` and no `.`.
fn secret_name(text: &str) -> String {
    Name::from_hostname(&text.replace('.', "-")).to_string()
}
