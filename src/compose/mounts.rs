//! Reads a service's mounts: `volumes`, `volumes_from`, `tmpfs`, and the `files` of a process.

use std::path::Path;

use raptor_model::ServiceSpec;
use raptor_model::service::{Mount, MountSource, Runtime, VolumeSpec, paths_overlap};

use crate::fields::{Diagnostics, parse_bytes};
use crate::load::resolve_lexically;
use crate::read::Reader;
use crate::yaml::{Location, Map, Node};
use crate::{project_paths, resources};

const DOCKER_SOCKETS: [&str; 2] = ["/var/run/docker.sock", "/run/docker.sock"];
/// raptor's home directory on a member whose agent runs as root.
const HOME: &str = "/var/lib/raptor";
/// Docker's data directory, which exposes the environment variables and mounted data of all
/// containers.
const DOCKER_DATA_DIRECTORY: &str = "/var/lib/docker";
/// The advice for a service that mounts the Docker socket. raptor's containers lack Compose's
/// labels, because `docker compose down` would otherwise remove them.
const SOCKET_ADVICE: &str = "raptor's containers lack their `container_name` and the labels \
                             `com.docker.compose.*`: find them by the labels `raptor.app` and \
                             `raptor.service`";

/// The propagation modes of a bind mount.
const PROPAGATIONS: [&str; 6] = ["shared", "rshared", "slave", "rslave", "private", "rprivate"];

/// A parsed entry of `volumes`, in the short or long syntax, whose source has not been resolved
/// yet.
#[derive(Default)]
struct ParsedMount {
    kind: MountKind,
    source: String,
    target: String,
    read_only: bool,
    options: Vec<String>,
    subpath: Option<String>,
    size_bytes: u64,
    mode: u32,
}

#[derive(Clone, Copy, Default, PartialEq)]
enum MountKind {
    #[default]
    Volume,
    Bind,
    Tmpfs,
}

pub(super) fn read(reader: &mut Reader<'_>, map: &Map, spec: &mut ServiceSpec) {
    if let Some(node) = map.get("volumes") {
        for item in node.items() {
            let written = if item.map().is_some() {
                parse_long_syntax(reader, item)
            } else {
                parse_short_syntax(reader, item)
            };
            let Some(mut written) = written else { continue };
            written.target = normalise_target(spec, &written.target);
            let mount = resolve(reader, written, item.location);
            read_copy_policy(reader, item, &mount);
            add_or_replace(&mut spec.mounts, mount);
        }
    }
    if let Some(node) = map.get("tmpfs") {
        for text in reader.diagnostics.parse_string_list(node) {
            let mount = tmpfs(&text);
            let target = normalise_target(spec, &mount.target);
            add_or_replace(&mut spec.mounts, Mount { target, ..mount });
        }
    }
    resources::read_configs(reader, map, spec);
    resources::read_secrets(reader, map, spec);
}

/// Normalises a mount's target: to an absolute path for a container, and for a process to a path
/// that is relative to its working directory.
pub(super) fn normalise_target(spec: &ServiceSpec, written: &str) -> String {
    if spec.runtime == Runtime::Process {
        written.trim_start_matches("./").trim_end_matches('/').to_owned()
    } else {
        resolve_lexically("/", written)
    }
}

/// Adds `mount` to `mounts`, replacing any mount with the same target.
pub(super) fn add_or_replace(mounts: &mut Vec<Mount>, mount: Mount) {
    match mounts.iter_mut().find(|other| other.target == mount.target) {
        Some(other) => *other = mount,
        None => mounts.push(mount),
    }
}

/// Reads the replication settings in the `x-raptor` of a bind mount.
fn read_copy_policy(reader: &mut Reader<'_>, item: &Node, mount: &Mount) {
    let Some(map) = item.map() else { return };
    reader.diagnostics.warn_of_misspelt_extensions(map, &["x-raptor"]);
    let Some(node) = map.get("x-raptor") else { return };

    let (MountSource::HostPath { path } | MountSource::Project { path, .. }) = &mount.source else {
        let advice = "Write it in the volume's entry of the top-level `volumes`";
        return reader.diagnostics.reject(
            node.location,
            "only a bind mount has `x-raptor`",
            advice,
        );
    };
    if let Some(failover) = node.get("failover") {
        let advice = "Write it once, in `x-raptor.volumes` at the top of the file";
        let reason = "the data of an app fails over together";
        return reader.diagnostics.reject(failover.location, reason, advice);
    }
    resources::read_copy_policy(reader, path, node);
}

/// Parses the short syntax of a mount, `[SOURCE:]TARGET[:OPTIONS]`.
fn parse_short_syntax(reader: &mut Reader<'_>, node: &Node) -> Option<ParsedMount> {
    let text = reader.diagnostics.parse_text(node)?;
    let parts: Vec<&str> = text.split(':').collect();
    let (source, target, options) = match parts[..] {
        [target] => ("", target, ""),
        [source, target] => (source, target, ""),
        [source, target, options] => (source, target, options),
        _ => ("", "", ""),
    };
    if target.is_empty() || (parts.len() > 1 && source.is_empty()) {
        let advice = "Write NAME:TARGET or ./DIRECTORY:TARGET, with `:ro` if it is only read";
        reader.diagnostics.reject(node.location, format!("{text:?} is not a valid mount"), advice);
        return None;
    }
    let is_path = source.starts_with(['.', '/', '~']);
    let mut written = ParsedMount {
        kind: if is_path { MountKind::Bind } else { MountKind::Volume },
        source: source.to_owned(),
        target: target.to_owned(),
        ..ParsedMount::default()
    };
    for option in options.split(',').filter(|option| !option.is_empty()) {
        match option {
            "ro" => written.read_only = true,
            "rw" => written.read_only = false,
            "z" | "Z" | "nocopy" => written.options.push(option.to_owned()),
            _ if PROPAGATIONS.contains(&option) => written.options.push(option.to_owned()),
            // Compose ignores all other options, such as `cached`.
            _ => {}
        }
    }
    Some(written)
}

fn parse_long_syntax(reader: &mut Reader<'_>, node: &Node) -> Option<ParsedMount> {
    let known = [
        "bind",
        "consistency",
        "image",
        "read_only",
        "source",
        "target",
        "tmpfs",
        "type",
        "volume",
    ];
    let diagnostics = &mut reader.diagnostics;
    let map = diagnostics.parse_section(node, &known)?;
    let kind = match map.get("type").and_then(|node| Some((node, node.text()?))) {
        None | Some((_, "volume")) => MountKind::Volume,
        Some((_, "bind")) => MountKind::Bind,
        Some((_, "tmpfs")) => MountKind::Tmpfs,
        Some((node, other)) => {
            let reason = format!("a mount of the type `{other}` is not supported");
            diagnostics.reject(node.location, reason, "Use `volume`, `bind` or `tmpfs`");
            return None;
        }
    };
    let field = |key: &str| map.get(key).and_then(Node::text).unwrap_or_default().to_owned();
    let mut written = ParsedMount {
        kind,
        source: field("source"),
        target: field("target"),
        ..ParsedMount::default()
    };
    if written.target.is_empty() {
        diagnostics.reject(node.location, "a mount needs a `target`", "");
        return None;
    }
    written.read_only =
        map.get("read_only").and_then(|node| diagnostics.parse_bool(node)).unwrap_or(false);
    let bind = ["create_host_path", "propagation", "recursive", "selinux"];
    if let Some(bind) = map.get("bind").and_then(|node| diagnostics.parse_section(node, &bind)) {
        for (key, words) in [("propagation", PROPAGATIONS.as_slice()), ("selinux", &["z", "Z"])] {
            let Some(node) = bind.get(key).filter(|node| node.is_set()) else { continue };
            let words: Vec<(&str, &str)> = words.iter().map(|word| (*word, *word)).collect();
            written.options.extend(diagnostics.parse_enum(node, &words).map(str::to_owned));
        }
        if kind == MountKind::Bind {
            written.options.extend(bind_options(bind, diagnostics));
        }
    }
    let volume = ["labels", "nocopy", "subpath"];
    if let Some(volume) =
        map.get("volume").and_then(|node| diagnostics.parse_section(node, &volume))
    {
        written.subpath = volume.get("subpath").and_then(|node| diagnostics.parse_text(node));
        if volume.get("nocopy").and_then(|node| diagnostics.parse_bool(node)) == Some(true) {
            written.options.push("nocopy".to_owned());
        }
        if kind == MountKind::Volume
            && let Some(labels) = volume.get("labels")
        {
            for (key, value) in diagnostics.parse_plain_pairs(labels) {
                written.options.push(format!("volume-label={key}={value}"));
            }
        }
    }
    if let Some(tmpfs) =
        map.get("tmpfs").and_then(|node| diagnostics.parse_section(node, &["mode", "size"]))
    {
        written.size_bytes =
            tmpfs.get("size").and_then(|node| diagnostics.parse_byte_size(node)).unwrap_or(0);
        written.mode =
            tmpfs.get("mode").and_then(|node| diagnostics.parse_file_mode(node)).unwrap_or(0);
    }
    Some(written)
}

/// Returns the mount options for `create_host_path` and `recursive` in a `bind` section. As in
/// Compose, a missing source is created even in the long syntax, unless `create_host_path` is
/// false.
fn bind_options(bind: &Map, diagnostics: &mut Diagnostics) -> Vec<String> {
    let mut options = Vec::new();
    if bind.get("create_host_path").and_then(|node| diagnostics.parse_bool(node)) == Some(false) {
        options.push("nocreate".to_owned());
    }
    let words = ["enabled", "disabled", "writable", "readonly"].map(|word| (word, word));
    let recursive = bind.get("recursive").and_then(|node| diagnostics.parse_enum(node, &words));
    if let Some(word) = recursive.filter(|word| *word != "enabled") {
        options.push(format!("bind-recursive={word}"));
    }
    // The Docker CLI requires an explicit propagation mode here, even for the default.
    if recursive == Some("readonly") && !bind.contains_key("propagation") {
        options.push("rprivate".to_owned());
    }
    options
}

/// Parses an entry of `tmpfs`, such as `/run:size=64m,mode=1777`.
fn tmpfs(text: &str) -> Mount {
    let (target, options) = text.split_once(':').unwrap_or((text, ""));
    let mut size_bytes = 0;
    let mut mode = 0;
    let mut others = Vec::new();
    for option in options.split(',').filter(|option| !option.is_empty()) {
        match option.split_once('=') {
            // A percentage such as `50%` is passed on to the kernel unchanged.
            Some(("size", size)) if !size.ends_with('%') => {
                size_bytes = parse_bytes(size).unwrap_or(0);
            }
            Some(("mode", text)) => mode = u32::from_str_radix(text, 8).unwrap_or(0),
            _ => others.push(option.to_owned()),
        }
    }
    let source = MountSource::Tmpfs { size_bytes, mode };
    Mount { target: target.to_owned(), source, read_only: false, options: others }
}

/// Resolves a parsed mount's source to a tmpfs, a volume, a path on the member, or a path in the
/// project directory.
fn resolve(reader: &mut Reader<'_>, written: ParsedMount, location: Location) -> Mount {
    let source = match written.kind {
        MountKind::Tmpfs => {
            MountSource::Tmpfs { size_bytes: written.size_bytes, mode: written.mode }
        }
        MountKind::Volume => {
            let is_declared = reader.reading.app.volumes.contains_key(&written.source);
            if !written.source.is_empty() && !is_declared {
                let reason = format!("the volume {} is not declared", written.source);
                let advice = "Add it below `volumes:` at the top level";
                reader.diagnostics.reject(location, reason, advice);
            }
            let volume = reader.reading.app.volumes.get(&written.source);
            if let Some((path, _)) = volume.and_then(VolumeSpec::bound_directory)
                && path.starts_with('/')
            {
                warn_of_root_access(
                    &resolve_lexically("/", path),
                    &written,
                    location,
                    &mut reader.diagnostics,
                );
            }
            MountSource::Volume { name: written.source.clone(), subpath: written.subpath.clone() }
        }
        MountKind::Bind => bind(reader, &written, location),
    };
    let ParsedMount { target, read_only, mut options, .. } = written;
    if matches!(source, MountSource::Volume { .. }) {
        if options.iter().any(|option| option == "Z") {
            reader.diagnostics.warn(
                location,
                "`Z` is treated as `z`: volumes always have the shared SELinux label",
                "",
            );
        }
        // Docker rejects bind mount options on a volume.
        options.retain(|option| {
            ["nocopy", "z", "Z"].contains(&option.as_str()) || option.starts_with("volume-label=")
        });
    } else {
        options.retain(|option| option != "nocopy");
    }
    Mount { target, source, read_only, options }
}

fn bind(reader: &mut Reader<'_>, written: &ParsedMount, location: Location) -> MountSource {
    let path = project_paths::resolve_absolute(reader, &written.source, location);
    if !project_paths::is_absolute(&written.source) {
        return project_paths::relative_mount_source(reader, &path, !written.read_only);
    }
    warn_of_root_access(&path, written, location, &mut reader.diagnostics);
    if DOCKER_SOCKETS.contains(&path.as_str()) {
        let reason = "the Docker socket shows only the containers of its own machine";
        reader.diagnostics.warn(location, reason, SOCKET_ADVICE);
    }
    if written.source.starts_with('~') {
        let reason = format!("{} means {path} on the member that runs the service", written.source);
        reader.diagnostics.warn(location, reason, "Use a relative path for files on this computer");
    }
    MountSource::HostPath { path }
}

/// The text that is appended to the name of a setting to warn that it gives a service root access
/// to its member.
pub(super) const ROOT_ACCESS_WARNING: &str =
    "lets the service become root on its member, and thereby control all members";

/// Warns if mounting the host path `path` gives the service root access, or hides raptor's home
/// directory.
fn warn_of_root_access(
    path: &str,
    written: &ParsedMount,
    location: Location,
    diagnostics: &mut Diagnostics,
) {
    let is_above = |inner: &str| Path::new(inner).starts_with(path);
    let is_shared = written.options.iter().any(|option| option == "shared" || option == "rshared");
    let is_home_hidden = is_above(HOME) && path != HOME && !is_shared;
    if is_home_hidden {
        diagnostics.warn(
            location,
            format!("{HOME} looks empty in a container's mount of {path}"),
            "",
        );
    }
    // `/var/run` is a symlink to `/run`, which dangles inside a mount of `/var`.
    let cause = if DOCKER_SOCKETS.into_iter().any(is_above) && path != "/var" {
        "the Docker socket"
    } else if paths_overlap(path, &format!("{HOME}/agent")) && !is_home_hidden {
        "the agent's socket"
    } else if is_above(DOCKER_DATA_DIRECTORY) {
        "Docker's data directory"
    } else {
        return;
    };
    let reason = format!("{cause} at {path} {ROOT_ACCESS_WARNING}");
    diagnostics.warn(location, reason, "`:ro` does not prevent that");
}

/// Reads a process's `files: [server.py, ./public:www]`: project files to copy into its working
/// directory.
pub(super) fn read_process_files(reader: &mut Reader<'_>, node: &Node) -> Vec<Mount> {
    let mut mounts = Vec::new();
    for item in node.items() {
        let Some(text) = reader.diagnostics.parse_text(item) else { continue };
        let (source, target) = text.split_once(':').unwrap_or((&text, &text));
        let path = resolve_lexically(reader.diagnostics.base_directory_at(item.location), source);
        // Normalise the target, so that a path outside the project directory stays inside the
        // working directory.
        let target = resolve_lexically("/", if target.starts_with('/') { "" } else { target });
        let target = target.trim_start_matches('/').to_owned();
        project_paths::require_exists(reader, &path, source, item.location);
        // The mount is marked neither as written nor as read-only, so it stays a copy even if other
        // mounts write there.
        let source = project_paths::relative_mount_source(reader, &path, false);
        mounts.push(Mount { target, source, read_only: false, options: Vec::new() });
    }
    mounts
}

/// Copies into each service the mounts of the services in its `volumes_from`. Its own mounts take
/// precedence.
pub(super) fn read_volumes_from(reader: &mut Reader<'_>, services: &Map) {
    let known = reader.reading.app.services.clone();
    for (name, service) in &mut reader.reading.app.services {
        let Some(node) = services.get(name.as_str()).and_then(|node| node.get("volumes_from"))
        else {
            continue;
        };
        let mut mounts: Vec<Mount> = Vec::new();
        for item in node.items() {
            let text = reader.diagnostics.parse_text(item).unwrap_or_default();
            let (other, mode) = text.split_once(':').unwrap_or((&text, ""));
            let is_valid_mode = ["", "ro", "rw"].contains(&mode);
            let source = if is_valid_mode { known.get(other) } else { None };
            let Some(source) = source else {
                let reason = format!("`volumes_from: {text}` is not a service of this app");
                reader.diagnostics.reject(
                    item.location,
                    reason,
                    "Name the same volumes in both services",
                );
                continue;
            };
            reader.diagnostics.budget.charge(serde_json::json!(source.mounts).to_string().len());
            if reader.diagnostics.check_budget(item.location).is_none() {
                return;
            }
            service.depends_on.entry(other.into()).or_default();
            service.volumes_from.insert(other.into());
            for mount in &source.mounts {
                let read_only = mount.read_only || mode == "ro";
                add_or_replace(&mut mounts, Mount { read_only, ..mount.clone() });
            }
        }
        reject_unshared_mounts(service, &mounts, services, node.location, &mut reader.diagnostics);
        for mount in std::mem::take(&mut service.mounts) {
            add_or_replace(&mut mounts, mount);
        }
        service.mounts = mounts;
    }
}

/// Records an error for data that `service` would get through `volumes_from` in Compose, but not
/// here. `borrowed` are the mounts of the services that it names.
///
/// The planner checks the `VOLUME`s of their images, because only the members know those.
fn reject_unshared_mounts(
    service: &ServiceSpec,
    borrowed: &[Mount],
    services: &Map,
    location: Location,
    diagnostics: &mut Diagnostics,
) {
    for Mount { target, source, .. } in borrowed {
        let is_unnamed = matches!(source, MountSource::Volume { name, .. } if name.is_empty());
        if is_unnamed && service.mounts.iter().all(|own| own.target != *target) {
            let reason = format!("`volumes_from` cannot share the unnamed volume at {target}");
            diagnostics.reject(location, reason, &format!("Give it a name: NAME:{target}"));
        }
    }

    for other in &service.volumes_from {
        let inherited = services.get(other.as_str()).and_then(|node| node.get("volumes_from"));
        for text in inherited.into_iter().flat_map(Node::items).filter_map(Node::text) {
            let third = text.split_once(':').map_or(text, |(name, _)| name);
            if !service.volumes_from.contains(third) {
                let reason = format!("`volumes_from` cannot share what {other} has from {third}");
                diagnostics.reject(location, reason, &format!("Add {third} to this list"));
            }
        }
    }
}
