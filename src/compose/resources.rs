//! Reads the top-level resources that services refer to: volumes, networks, configs and secrets.

use std::ops::RangeInclusive;

use raptor_model::lease::FAILOVER_DELAY_MIN;
use raptor_model::service::{
    Mount, MountSource, NetworkSpec, Replicas, Runtime, SecretMount, VolumeSpec,
};
use raptor_model::snapshot::{INTERVAL_MIN, SnapshotPolicy, is_plain_name, is_valid_name};
use raptor_model::text_decoding::decode;
use raptor_model::time::millis;
use raptor_model::{AppSpec, Name, ServiceSpec};
use zeroize::Zeroizing;

use crate::load::resolve_lexically;
use crate::read::Reader;
use crate::yaml::{Location, Map, Node};
use crate::{NewSecret, SecretFile, fields, mounts, project_paths};

/// The file permissions of a config that does not set `mode`.
const CONFIG_MODE: u32 = 0o444;
/// The file permissions of a secret that does not set `mode` and does not come from a file.
pub(super) const DEFAULT_SECRET_MODE: u32 = 0o444;

/// The value of `failover` that disables automatic failover, so that only an operator can recover
/// the volume.
const MANUAL: &str = "manual";

/// Returns whether a resource is external, and its explicit name, if any. Accepts both
/// `external: true` and the legacy `external: {name: NAME}`.
fn external(reader: &mut Reader<'_>, map: &Map) -> (bool, Option<String>) {
    let name = map.get("name").and_then(|node| reader.diagnostics.parse_text(node));
    match map.get("external") {
        None => (false, name),
        Some(node) if node.map().is_some() => {
            (true, node.get("name").and_then(Node::text).map(str::to_owned).or(name))
        }
        Some(node) => (reader.diagnostics.parse_bool(node).unwrap_or(false), name),
    }
}

pub(super) fn read_volumes(reader: &mut Reader<'_>) {
    let known = ["driver", "driver_opts", "external", "labels", "name"];
    let own = reader
        .root
        .get("x-raptor")
        .and_then(|node| reader.diagnostics.parse_section(node, &["volumes"]));
    if let Some(defaults) = own.and_then(|own| own.get("volumes")) {
        read_copy_policy(reader, "", defaults);
    }
    let Some(volumes) = reader.root.get("volumes").and_then(Node::map) else { return };
    for (key, node) in volumes {
        let mut volume = VolumeSpec::default();
        if let Some(map) = reader.diagnostics.parse_section(node, &known) {
            (volume.external, volume.name) = external(reader, map);
            if volume.external && volume.name.is_none() {
                volume.name = Some(key.clone());
            }
            let diagnostics = &mut reader.diagnostics;
            let driver = map.get("driver").and_then(|node| diagnostics.parse_text(node));
            volume.driver = driver.filter(|driver| driver != "local");
            if let Some(node) = map.get("driver_opts") {
                volume.driver_options = diagnostics.parse_plain_pairs(node);
            }
            volume.labels =
                map.get("labels").map_or_default(|node| diagnostics.parse_plain_pairs(node));
            diagnostics.warn_of_misspelt_extensions(map, &["x-raptor"]);
            if let Some(node) = map.get("x-raptor") {
                let policy = read_copy_policy(reader, key, node);
                if is_unmanaged(&volume)
                    && policy != SnapshotPolicy::default()
                    && policy.copies != Some(0)
                {
                    let reason = "raptor does not copy a volume that is external or has a driver";
                    reader.diagnostics.reject(node.location, reason, "Remove its `x-raptor`");
                }
            }
        }
        // The name is used as a directory name, and in shell commands that raptor suggests to the
        // user.
        let is_valid = volume.name.as_deref().map_or(is_plain_name(key), is_valid_name);
        if !is_valid && !is_unmanaged(&volume) {
            let remedy = "Use the letters a to z, digits, '_', '.' and '-', and begin with a letter or digit";
            reader.diagnostics.reject(node.location, "the volume has an invalid name", remedy);
        }
        reader.reading.app.volumes.insert(key.clone(), volume);
    }
}

/// Returns whether a volume is external or has a driver or driver options. raptor does not
/// replicate such volumes.
fn is_unmanaged(volume: &VolumeSpec) -> bool {
    volume.external || volume.driver.is_some() || !volume.driver_options.is_empty()
}

/// Parses replication settings such as `{copies: 1, every: 5m, pause: 1s}`, and adds them to the
/// app for the volume or path `key`. An empty `key` stands for the defaults of all volumes.
pub(super) fn read_copy_policy(reader: &mut Reader<'_>, key: &str, node: &Node) -> SnapshotPolicy {
    let diagnostics = &mut reader.diagnostics;
    let Some(map) = diagnostics.parse_section(node, fields::COPY_POLICY_KEYS) else {
        return SnapshotPolicy::default();
    };

    let is_time = |node: &Node| {
        node.text().is_some_and(|text| text.starts_with(|first: char| first.is_ascii_digit()))
    };
    let is_manual = !map.get("failover").is_some_and(is_time);
    if is_manual
        && let Some(node) = map.get("failover")
        && node.text() != Some(MANUAL)
    {
        diagnostics.reject(
            node.location,
            "`failover` must be `manual` or a duration such as `2m`",
            "",
        );
    }

    let mut duration = |name: &str, allowed_ms: RangeInclusive<u64>, range: &str| {
        let node = map.get(name)?;
        let value = diagnostics.parse_duration_ms(node)?;
        if !allowed_ms.contains(&value) {
            diagnostics.reject(node.location, format!("`{name}` must be between {range}"), "");
        }
        Some(value)
    };
    let failover = millis(FAILOVER_DELAY_MIN)..=24 * 3_600_000;
    let policy = SnapshotPolicy {
        failover_ms: if is_manual { None } else { duration("failover", failover, "20s and 24h") },
        every_ms: duration("every", millis(INTERVAL_MIN)..=168 * 3_600_000, "10s and 168h"),
        pause_ms: duration("pause", 1..=600_000, "1ms and 10m"),
        copies: map.get("copies").and_then(|node| diagnostics.parse_number(node)),
    };
    if policy != SnapshotPolicy::default() {
        reader.reading.app.copy_policies.insert(key.to_owned(), policy);
    }
    policy
}

/// One occurrence of the key `failover` in the Compose file.
struct FailoverSetting<'n> {
    /// The volume's key, or an empty string for the defaults of all volumes.
    key: &'n str,
    /// The time after which the volume fails over, or `None` for `manual`.
    failover_ms: Option<u64>,
    node: &'n Node,
}

/// Finds data that cannot move to another member in a failover: a host directory or a volume that
/// raptor does not replicate. Returns the name of the service, and the path or the volume's
/// key.
fn find_immovable_data(app: &AppSpec) -> Option<(&str, &str)> {
    for (name, service) in &app.services {
        if service.replicas == Replicas::Global {
            continue;
        }
        for mount in &service.mounts {
            if let MountSource::HostPath { path } = &mount.source {
                let policy = |key: &str| app.copy_policies.get(key).copied().unwrap_or_default();
                if mount.is_local_data() && policy(path).or(policy("")).copies == Some(0) {
                    return Some((name, path));
                }
            } else if let Some(key) = mount.volume()
                && app.volumes.get(key).is_some_and(is_unmanaged)
            {
                // A volume pins a service to its member even if the service only reads it.
                return Some((name, key));
            }
        }
    }
    None
}

/// Records an error if `failover` cannot apply to all of the app's data, which fails over together.
pub(super) fn check_failover(reader: &mut Reader<'_>) {
    let root = reader.root;
    let app = &reader.reading.app;
    let policy = |key: &str| app.copy_policies.get(key).copied().unwrap_or_default();

    let mut settings = Vec::new();
    if let Some(node) = root.get("x-raptor").and_then(|node| node.get("volumes")?.get("failover")) {
        settings.push(FailoverSetting { key: "", failover_ms: policy("").failover_ms, node });
    }
    for (key, volume) in root.get("volumes").and_then(Node::map).into_iter().flatten() {
        if let Some(node) = volume.get("x-raptor").and_then(|node| node.get("failover")) {
            settings.push(FailoverSetting { key, failover_ms: policy(key).failover_ms, node });
        }
    }
    let automatic = settings.iter().find(|setting| setting.failover_ms.is_some());
    let Some(&FailoverSetting { key, failover_ms, node }) = automatic else { return };

    // A volume that no service uses may belong to an inactive profile.
    let uses = |service: &ServiceSpec, key: &str| {
        key.is_empty()
            || !app.volumes.contains_key(key)
            || service.mounts.iter().any(|mount| mount.volume() == Some(key))
    };
    let is_copied = |key: &str| policy(key).or(policy("")).copies != Some(0);
    let (reason, advice) = if settings.iter().any(|setting| setting.failover_ms != failover_ms) {
        let reason = "the volumes of an app fail over together, so `failover` must be the same for all of them";
        (reason.to_owned(), "Write it once, in `x-raptor.volumes` at the top of the file")
    } else if !is_copied(key)
        && (!key.is_empty() || !app.volumes.keys().any(|volume| is_copied(volume)))
    {
        ("`failover` needs a copy".to_owned(), "Remove `copies: 0`")
    } else if !app
        .services
        .values()
        .any(|service| service.replicas != Replicas::Global && uses(service, key))
    {
        ("`failover` has no effect: only global services have this data".to_owned(), "Remove it")
    } else if let Some((service, data)) = find_immovable_data(app) {
        let reason = format!("`failover` cannot move {data}, which {service} uses");
        (
            reason,
            "Use a volume or a host directory that raptor copies, or mount a host path with `:ro`",
        )
    } else {
        return;
    };
    reader.diagnostics.reject(node.location, reason, advice);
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
        if let Some(map) = reader.diagnostics.parse_section(node, &known) {
            let is_external;
            (is_external, network.name) = external(reader, map);
            if is_external && network.name.is_none() {
                network.name = Some(key.clone());
            }
            let diagnostics = &mut reader.diagnostics;
            let internal = map.get("internal").and_then(|node| diagnostics.parse_bool(node));
            network.internal = internal.unwrap_or(false);
            network.labels =
                map.get("labels").map_or_default(|node| diagnostics.parse_plain_pairs(node));
        }
        reader.reading.app.networks.insert(key.clone(), network);
    }
}

/// One entry of a service's `configs` or `secrets`.
struct ConfigOrSecretGrant<'r> {
    location: Location,
    key: String,
    target: Option<String>,
    uid: Option<u32>,
    gid: Option<u32>,
    mode: Option<u32>,
    /// The top-level definition of the config or secret that this entry refers to.
    declared: &'r Map,
}

fn grants<'r>(
    reader: &mut Reader<'r>,
    service: &Map,
    section: &str,
) -> Vec<ConfigOrSecretGrant<'r>> {
    service.get(section).map_or_else(Vec::new, |list| grants_of(reader, list.items(), section))
}

fn grants_of<'r>(
    reader: &mut Reader<'r>,
    items: &[Node],
    section: &str,
) -> Vec<ConfigOrSecretGrant<'r>> {
    let mut grants = Vec::new();
    let declared = reader.root.get(section).and_then(Node::map);
    let diagnostics = &mut reader.diagnostics;
    for item in items {
        let known = ["gid", "mode", "source", "target", "uid"];
        let long =
            if item.text().is_some() { None } else { diagnostics.parse_section(item, &known) };
        let key = long.and_then(|map| map.get("source")).or(Some(item)).and_then(Node::text);
        let key = key.unwrap_or_default().to_owned();
        let Some(node) = declared.and_then(|declared| declared.get(&key)) else {
            let reason = format!("{key:?} is not declared");
            diagnostics.reject(
                item.location,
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
        let Some(declared) = diagnostics.parse_section(node, &known) else {
            diagnostics.reject(node.location, format!("{key} has no value"), "Add `file: PATH`");
            continue;
        };
        let field = |name: &str| long.and_then(|map| map.get(name));
        grants.push(ConfigOrSecretGrant {
            location: item.location,
            target: field("target").and_then(|node| diagnostics.parse_text(node)),
            uid: field("uid").and_then(|node| diagnostics.parse_number(node)),
            gid: field("gid").and_then(|node| diagnostics.parse_number(node)),
            mode: field("mode").and_then(|node| diagnostics.parse_file_mode(node)),
            key,
            declared,
        });
    }
    grants
}

/// Returns the value of a config or secret from its `content`, or from the variable that its
/// `environment` names.
fn inline_value(reader: &mut Reader<'_>, declared: &Map) -> Option<String> {
    if let Some(node) = declared.get("content") {
        let text = reader.diagnostics.parse_text(node)?;
        reader.diagnostics.budget.charge(text.len());
        return Some(text);
    }
    let node = declared.get("environment")?;
    let name = reader.diagnostics.parse_text(node)?;
    let value = reader.diagnostics.lookup_variable(node.location, &name);
    if value.is_none() {
        let reason = format!("the variable {name} is not set");
        reader.diagnostics.reject(node.location, reason, "Set it in `.env`");
    }
    value
}

pub(super) fn read_configs(reader: &mut Reader<'_>, service: &Map, spec: &mut ServiceSpec) {
    for grant in grants(reader, service, "configs") {
        if reader.diagnostics.check_budget(grant.location).is_none() {
            return;
        }
        let source = if let Some(node) = grant.declared.get("file") {
            let Some(source) = config_file(reader, &grant, node) else { continue };
            source
        } else if let Some(text) = inline_value(reader, grant.declared) {
            inline_config(&grant, text)
        } else {
            if !grant.declared.contains_key("environment") {
                let reason = format!("the config {} has no value on this computer", grant.key);
                reader.diagnostics.reject(
                    grant.location,
                    reason,
                    "Add `file: PATH` or `content: TEXT` to it",
                );
            }
            continue;
        };
        let target = mounts::normalise_target(spec, grant.target.as_ref().unwrap_or(&grant.key));
        let mount = Mount { target, source, read_only: true, options: Vec::new() };
        mounts::add_or_replace(&mut spec.mounts, mount);
    }
}

fn inline_config(grant: &ConfigOrSecretGrant<'_>, text: String) -> MountSource {
    let mode = grant.mode.unwrap_or(CONFIG_MODE);
    MountSource::Inline { text, mode, uid: grant.uid, gid: grant.gid }
}

fn config_file(
    reader: &mut Reader<'_>,
    grant: &ConfigOrSecretGrant<'_>,
    node: &Node,
) -> Option<MountSource> {
    let written = reader.diagnostics.parse_text(node)?;
    let path = project_paths::resolve_absolute(reader, &written, node.location);
    project_paths::require_exists(reader, &path, &written, node.location);
    if project_paths::is_absolute(&written) {
        // The file is on the user's host but outside the project directory, so its contents are
        // inlined.
        let text = reader.files.read_verbatim(&path).unwrap_or_else(|reason| {
            let advice = "Move it into the project directory, and use a relative path";
            reader.diagnostics.reject(node.location, format!("{written}: {reason}"), advice);
            None
        })?;
        reader.diagnostics.budget.charge(text.len());
        return Some(inline_config(grant, text));
    }
    if grant.mode.or(grant.uid).or(grant.gid).is_some() {
        let reason = "`uid`, `gid` and `mode` are ignored for a config from a file, as in Compose";
        reader.diagnostics.warn(grant.location, reason, "Set them on the file itself");
    }
    Some(project_paths::relative_mount_source(reader, &path, false))
}

pub(super) fn read_secrets(reader: &mut Reader<'_>, service: &Map, spec: &mut ServiceSpec) {
    for grant in grants(reader, service, "secrets") {
        if reader.diagnostics.check_budget(grant.location).is_none() {
            return;
        }
        let (is_external, name) = external(reader, grant.declared);
        let target = resolve_lexically("/run/secrets", grant.target.as_ref().unwrap_or(&grant.key));
        if let Some((directory, name)) = target.rsplit_once('/')
            && directory != "/run/secrets"
            && spec.runtime == Runtime::Process
        {
            let reason = format!("a process finds {target} at $CREDENTIALS_DIRECTORY/{name}");
            reader.diagnostics.warn(grant.location, reason, "");
        }
        let mut mount = SecretMount {
            secret: secret_name(&name.unwrap_or_else(|| grant.key.clone())),
            target,
            uid: grant.uid,
            gid: grant.gid,
            mode: grant.mode.unwrap_or(DEFAULT_SECRET_MODE),
            is_base64: false,
        };
        if !is_external {
            let Some(file) = secret_value(reader, &grant) else { continue };
            mount.secret = secret_name(&format!("{}-{}", reader.reading.app.name, grant.key));
            // Compose mounts the user's file itself, so the secret keeps that file's owner. There
            // are two exceptions: a user who sets `mode` expects the task's user as the owner, and
            // a process has no other user that could read it.
            let keeps_owner = grant.mode.is_none() && spec.runtime != Runtime::Process;
            if keeps_owner && let Some((uid, gid)) = file.owner {
                mount.uid = Some(grant.uid.unwrap_or(uid));
                mount.gid = Some(grant.gid.unwrap_or(gid));
            }
            mount.mode = grant.mode.unwrap_or(file.mode);
            let text = std::str::from_utf8(&file.content);
            mount.is_base64 = text.is_err();
            let value =
                text.map_or_else(|_| data_encoding::BASE64.encode(&file.content), str::to_owned);
            add_new_secret(reader, grant.location, &mount.secret, Zeroizing::new(value));
        }
        // A secret from a later file replaces an earlier secret with the same target.
        spec.secrets.retain(|other| other.target != mount.target);
        spec.secrets.push(mount);
    }
}

/// Resolves the secret that an `x-ports` option refers to, and returns its name in the cluster. The
/// secret is not mounted into any task.
pub(super) fn resolve_route_secret(reader: &mut Reader<'_>, node: &Node) -> Option<String> {
    reader.diagnostics.parse_text(node)?;
    let grant = grants_of(reader, std::slice::from_ref(node), "secrets").pop()?;
    if let (true, name) = external(reader, grant.declared) {
        return Some(secret_name(&name.unwrap_or(grant.key)));
    }
    let file = secret_value(reader, &grant)?;
    let value = match decode(&file.content) {
        Ok(text) => text.into_owned(),
        Err(error) => {
            reader.diagnostics.reject(
                grant.location,
                format!("the secret {}: {error}", grant.key),
                "",
            );
            return None;
        }
    };
    let name = secret_name(&format!("{}-{}", reader.reading.app.name, grant.key));
    add_new_secret(reader, grant.location, &name, Zeroizing::new(value));
    Some(name)
}

fn secret_value(reader: &mut Reader<'_>, grant: &ConfigOrSecretGrant<'_>) -> Option<SecretFile> {
    let Some(node) = grant.declared.get("file") else {
        let value = inline_value(reader, grant.declared);
        if value.is_none() && !grant.declared.contains_key("environment") {
            let advice = "Add `file: PATH`, or `external: true` for a secret stored with `raptor secret set`";
            let reason = format!("the secret {} has no value", grant.key);
            reader.diagnostics.reject(grant.location, reason, advice);
        }
        return value.map(SecretFile::from);
    };
    let written = reader.diagnostics.parse_text(node)?;
    let path = resolve_lexically(reader.diagnostics.base_directory_at(node.location), &written);
    let reason = match reader.files.read_secret(&path) {
        Ok(Some(file)) => return Some(file),
        Ok(None) => format!("the file {written} does not exist"),
        Err(reason) => format!("{written}: {reason}"),
    };
    reader.diagnostics.reject(node.location, reason, "");
    None
}

/// Adds a secret for the deploy to store. Records an error if a different value already has that
/// name.
fn add_new_secret(
    reader: &mut Reader<'_>,
    location: Location,
    name: &str,
    value: Zeroizing<String>,
) {
    let secrets = &mut reader.reading.secrets;
    match secrets.iter().find(|secret| secret.name == name) {
        Some(other) if other.value != value => {
            let reason = format!("two secrets of this app would both be called {name}");
            reader.diagnostics.reject(location, reason, "Rename one of them");
        }
        Some(_) => {}
        None => secrets.push(NewSecret { name: name.to_owned(), value }),
    }
}

/// Converts `text` to a valid name for a cluster secret, which cannot contain `_` or `.`.
fn secret_name(text: &str) -> String {
    Name::from_hostname(&text.replace('.', "-")).to_string()
}
