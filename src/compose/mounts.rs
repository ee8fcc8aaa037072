//! `volumes`, `volumes_from`, `tmpfs` and the files of processes.

use std::path::Path;

use raptor_model::ServiceSpec;
use raptor_model::service::{Mount, MountSource, Runtime, VolumeSpec, paths_overlap};

use crate::fields::{Notes, parse_bytes};
use crate::load::join;
use crate::read::Reader;
use crate::yaml::{Map, Node, Place};
use crate::{project_paths, resources};

const SOCKETS: [&str; 2] = ["/var/run/docker.sock", "/run/docker.sock"];
/// Where an agent that runs as root has its files.
const HOME: &str = "/var/lib/raptor";
/// Has the variables of all containers, and what they have mounted.
const ENGINE_FOLDER: &str = "/var/lib/docker";
/// With Compose's labels, `docker compose down` would remove raptor's containers.
const SOCKET_ADVICE: &str = "They lack their `container_name` and the labels `com.docker.compose.*`: find \
                             them by `raptor.app` and `raptor.service`";

/// A mount as written, in the short or long form.
#[derive(Default)]
struct Written {
    kind: Kind,
    source: String,
    target: String,
    read_only: bool,
    options: Vec<String>,
    subpath: Option<String>,
    size_bytes: u64,
    mode: u32,
}

#[derive(Clone, Copy, Default, PartialEq)]
enum Kind {
    #[default]
    Volume,
    Bind,
    Tmpfs,
}

pub(super) fn read(reader: &mut Reader<'_>, map: &Map, spec: &mut ServiceSpec) {
    if let Some(node) = map.get("volumes") {
        for item in node.items() {
            let written =
                if item.map().is_some() { long(reader, item) } else { short(reader, item) };
            let Some(mut written) = written else { continue };
            written.target = target_in(spec, &written.target);
            add(&mut spec.mounts, resolve(reader, written, item.place));
        }
    }
    if let Some(node) = map.get("tmpfs") {
        for text in reader.notes.strings(node) {
            let mount = tmpfs(&text);
            let target = target_in(spec, &mount.target);
            add(&mut spec.mounts, Mount { target, ..mount });
        }
    }
    resources::read_configs(reader, map, spec);
    resources::read_secrets(reader, map, spec);
}

/// A relative target is below `/` of a container, and in the working folder of a process.
pub(super) fn target_in(spec: &ServiceSpec, written: &str) -> String {
    if spec.runtime == Runtime::Process {
        written.trim_start_matches("./").trim_end_matches('/').to_owned()
    } else {
        join("/", written)
    }
}

pub(super) fn add(mounts: &mut Vec<Mount>, mount: Mount) {
    match mounts.iter_mut().find(|other| other.target == mount.target) {
        Some(other) => *other = mount,
        None => mounts.push(mount),
    }
}

/// `[SOURCE:]TARGET[:OPTIONS]`.
fn short(reader: &mut Reader<'_>, node: &Node) -> Option<Written> {
    let text = reader.notes.text(node)?;
    let parts: Vec<&str> = text.split(':').collect();
    let (source, target, options) = match parts[..] {
        [target] => ("", target, ""),
        [source, target] => (source, target, ""),
        [source, target, options] => (source, target, options),
        _ => ("", "", ""),
    };
    if target.is_empty() || (parts.len() > 1 && source.is_empty()) {
        let advice = "Write NAME:TARGET or ./FOLDER:TARGET, with `:ro` if it is only read";
        reader.notes.refuse(node.place, format!("{text:?} is not a mount"), advice);
        return None;
    }
    let is_path = source.starts_with(['.', '/', '~']);
    let mut written = Written {
        kind: if is_path { Kind::Bind } else { Kind::Volume },
        source: source.to_owned(),
        target: target.to_owned(),
        ..Written::default()
    };
    for option in options.split(',').filter(|option| !option.is_empty()) {
        match option {
            "ro" => written.read_only = true,
            "rw" => written.read_only = false,
            "z" | "Z" | "nocopy" | "shared" | "rshared" | "slave" | "rslave" | "private"
            | "rprivate" => written.options.push(option.to_owned()),
            // Compose ignores the others, such as `cached`.
            _ => {}
        }
    }
    Some(written)
}

fn long(reader: &mut Reader<'_>, node: &Node) -> Option<Written> {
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
    let notes = &mut reader.notes;
    let map = notes.section(node, &known)?;
    let kind = match map.get("type").and_then(|node| Some((node, node.text()?))) {
        None | Some((_, "volume")) => Kind::Volume,
        Some((_, "bind")) => Kind::Bind,
        Some((_, "tmpfs")) => Kind::Tmpfs,
        Some((node, other)) => {
            let reason = format!("a mount of the type `{other}` is not supported");
            notes.refuse(node.place, reason, "Use `volume`, `bind` or `tmpfs`");
            return None;
        }
    };
    let field = |key: &str| map.get(key).and_then(Node::text).unwrap_or_default().to_owned();
    let mut written =
        Written { kind, source: field("source"), target: field("target"), ..Written::default() };
    if written.target.is_empty() {
        notes.refuse(node.place, "a mount needs a `target`", "");
        return None;
    }
    written.read_only = map.get("read_only").and_then(|node| notes.flag(node)).unwrap_or(false);
    let bind = ["create_host_path", "propagation", "recursive", "selinux"];
    if let Some(bind) = map.get("bind").and_then(|node| notes.section(node, &bind)) {
        let options = ["propagation", "selinux"].map(|key| bind.get(key).and_then(Node::text));
        written.options.extend(options.into_iter().flatten().map(str::to_owned));
        if kind == Kind::Bind {
            written.options.extend(bind_options(bind, notes));
        }
    }
    let volume = ["labels", "nocopy", "subpath"];
    if let Some(volume) = map.get("volume").and_then(|node| notes.section(node, &volume)) {
        written.subpath = volume.get("subpath").and_then(|node| notes.text(node));
        if volume.get("nocopy").and_then(|node| notes.flag(node)) == Some(true) {
            written.options.push("nocopy".to_owned());
        }
        let labels = volume.get("labels").filter(|_| kind == Kind::Volume);
        for (key, value) in labels.map(|node| notes.plain_pairs(node)).unwrap_or_default() {
            written.options.push(format!("volume-label={key}={value}"));
        }
    }
    if let Some(tmpfs) = map.get("tmpfs").and_then(|node| notes.section(node, &["mode", "size"])) {
        written.size_bytes = tmpfs.get("size").and_then(|node| notes.bytes(node)).unwrap_or(0);
        written.mode = tmpfs.get("mode").and_then(|node| notes.mode(node)).unwrap_or(0);
    }
    Some(written)
}

/// Compose creates a missing source also for the long form, unless the file forbids it.
fn bind_options(bind: &Map, notes: &mut Notes) -> Vec<String> {
    let mut options = Vec::new();
    if bind.get("create_host_path").and_then(|node| notes.flag(node)) == Some(false) {
        options.push("nocreate".to_owned());
    }
    let words = ["enabled", "disabled", "writable", "readonly"].map(|word| (word, word));
    let recursive = bind.get("recursive").and_then(|node| notes.word(node, &words));
    if let Some(word) = recursive.filter(|word| *word != "enabled") {
        options.push(format!("bind-recursive={word}"));
    }
    // Docker's client demands that the default is written out.
    if recursive == Some("readonly") && !bind.contains_key("propagation") {
        options.push("rprivate".to_owned());
    }
    options
}

/// `/run:size=64m,mode=1777`.
fn tmpfs(text: &str) -> Mount {
    let (target, options) = text.split_once(':').unwrap_or((text, ""));
    let (mut size_bytes, mut mode, mut others) = (0, 0, Vec::new());
    for option in options.split(',').filter(|option| !option.is_empty()) {
        match option.split_once('=') {
            // The kernel also knows `50%`.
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

/// Decides what a mount is: a volume, a path of the machine, or one of the project folder.
fn resolve(reader: &mut Reader<'_>, written: Written, place: Place) -> Mount {
    let source = match written.kind {
        Kind::Tmpfs => MountSource::Tmpfs { size_bytes: written.size_bytes, mode: written.mode },
        Kind::Volume => {
            let is_declared = reader.reading.app.volumes.contains_key(&written.source);
            if !written.source.is_empty() && !is_declared {
                let reason = format!("the volume {} is not declared", written.source);
                let advice = "Add it below `volumes:` at the top level";
                reader.notes.refuse(place, reason, advice);
            }
            let volume = reader.reading.app.volumes.get(&written.source);
            if let Some((path, _)) = volume.and_then(VolumeSpec::bound_folder)
                && path.starts_with('/')
            {
                warn_of_rights(&join("/", path), &written, place, &mut reader.notes);
            }
            MountSource::Volume { name: written.source.clone(), subpath: written.subpath.clone() }
        }
        Kind::Bind => bind(reader, &written, place),
    };
    let Written { target, read_only, mut options, .. } = written;
    if matches!(source, MountSource::Volume { .. }) {
        if options.iter().any(|option| option == "Z") {
            reader.notes.warn(place, "`Z` counts as `z`: a volume has SELinux' shared label", "");
        }
        // The engine refuses the options of other mounts.
        options.retain(|option| {
            ["nocopy", "z", "Z"].contains(&option.as_str()) || option.starts_with("volume-label=")
        });
    } else {
        options.retain(|option| option != "nocopy");
    }
    Mount { target, source, read_only, options }
}

fn bind(reader: &mut Reader<'_>, written: &Written, place: Place) -> MountSource {
    let path = project_paths::absolute(reader, &written.source, place);
    if !project_paths::is_absolute(&written.source) {
        return project_paths::source(reader, &path, !written.read_only);
    }
    warn_of_rights(&path, written, place, &mut reader.notes);
    if SOCKETS.contains(&path.as_str()) {
        let reason = "the Docker socket shows only the containers of its own machine";
        reader.notes.warn(place, reason, SOCKET_ADVICE);
    }
    if written.source.starts_with('~') {
        let reason = format!("{} is {path} of the member that runs the service", written.source);
        reader.notes.warn(place, reason, "Write a relative path for files of this computer");
    }
    MountSource::HostPath { path }
}

/// What follows the cause in a warning of a service that is as good as root on its machine.
pub(super) const COMMANDS_ALL: &str =
    "lets the service become root on its member, and so command all members";

fn warn_of_rights(path: &str, written: &Written, place: Place, notes: &mut Notes) {
    let is_above = |inner: &str| Path::new(inner).starts_with(path);
    let is_shared = written.options.iter().any(|it| it == "shared" || it == "rshared");
    let is_home_hidden = is_above(HOME) && path != HOME && !is_shared;
    if is_home_hidden {
        notes.warn(place, format!("{HOME} looks empty in a container's mount of {path}"), "");
    }
    // `/var/run` is a link, which leads nowhere in a mount of `/var`.
    let cause = if SOCKETS.into_iter().any(is_above) && path != "/var" {
        "the Docker socket"
    } else if paths_overlap(path, &format!("{HOME}/agent")) && !is_home_hidden {
        "the agent's socket"
    } else if is_above(ENGINE_FOLDER) {
        "Docker's own folder"
    } else {
        return;
    };
    let reason = format!("{cause} at {path} {COMMANDS_ALL}");
    notes.warn(place, reason, "`:ro` does not prevent that");
}

/// `files: [server.py, ./public:www]` of a process: copies in its working folder.
pub(super) fn process_files(reader: &mut Reader<'_>, node: &Node) -> Vec<Mount> {
    let mut mounts = Vec::new();
    for item in node.items() {
        let Some(text) = reader.notes.text(item) else { continue };
        let (source, target) = text.split_once(':').unwrap_or((&text, &text));
        let path = join(reader.notes.folder(item.place), source);
        // What is outside the project's folder keeps only its last name.
        let target = join("/", if target.starts_with('/') { "" } else { target });
        let target = target.trim_start_matches('/').to_owned();
        project_paths::require(reader, &path, source, item.place);
        // Neither written nor read-only: it stays a copy, whatever other mounts write.
        let source = project_paths::source(reader, &path, false);
        mounts.push(Mount { target, source, read_only: false, options: Vec::new() });
    }
    mounts
}

/// Gives the services the mounts of those that they name. Their own mounts win.
pub(super) fn read_volumes_from(reader: &mut Reader<'_>, services: &Map) {
    let known = reader.reading.app.services.clone();
    for (name, service) in &mut reader.reading.app.services {
        let Some(node) = services.get(name).and_then(|node| node.get("volumes_from")) else {
            continue;
        };
        let mut taken: Vec<Mount> = Vec::new();
        for item in node.items() {
            let text = reader.notes.text(item).unwrap_or_default();
            let (other, mode) = text.split_once(':').unwrap_or((&text, ""));
            let Some(source) = known.get(other).filter(|_| ["", "ro", "rw"].contains(&mode)) else {
                let reason = format!("`volumes_from: {text}` is no service of this app");
                reader.notes.refuse(item.place, reason, "Name the same volumes in both services");
                continue;
            };
            // Only a member knows whether the image has a `VOLUME`.
            let reason = format!(
                "`volumes_from` does not share the unnamed volumes of {other}, nor a VOLUME of its image"
            );
            reader.notes.warn(
                item.place,
                reason,
                &format!("Write NAME:TARGET for them in {other}"),
            );
            service.depends_on.entry(other.to_owned()).or_default();
            for mount in &source.mounts {
                let read_only = mount.read_only || mode == "ro";
                add(&mut taken, Mount { read_only, ..mount.clone() });
            }
        }
        for mount in std::mem::take(&mut service.mounts) {
            add(&mut taken, mount);
        }
        service.mounts = taken;
    }
}
