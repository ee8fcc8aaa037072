//! `volumes`, `volumes_from`, `tmpfs` and the files of processes. What lies beside the Compose file travels
//! with the revision.

use raptor_model::ServiceSpec;
use raptor_model::service::{CarriedFile, FolderOwner, Mount, MountSource, Runtime, VolumeSpec};
use sha2::{Digest, Sha256};

use crate::fields::{Notes, parse_bytes};
use crate::load::{below, join};
use crate::read::Reader;
use crate::yaml::{Map, Node, Place};
use crate::{Content, LocalPath, resources};

const SOCKET: &str = "/var/run/docker.sock";
/// With Compose's labels, `docker compose down` would remove raptor's containers.
const SOCKET_ADVICE: &str = "They lack their `container_name` and the labels `com.docker.compose.*`: find \
                             them by `raptor.app` and `raptor.service`";

/// How the names of files end that people forget to create.
const FILE_ENDINGS: [&str; 18] = [
    ".cnf", ".conf", ".config", ".crt", ".env", ".ini", ".js", ".json", ".key", ".pem", ".php",
    ".py", ".sh", ".sql", ".toml", ".xml", ".yaml", ".yml",
];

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
    let is_process = spec.runtime == Runtime::Process;
    if let Some(node) = map.get("volumes") {
        for item in node.items() {
            let written =
                if item.map().is_some() { long(reader, item) } else { short(reader, item) };
            let Some(mut written) = written else { continue };
            if !is_process {
                written.target = join("/", &written.target);
            }
            if let Some(mount) = resolve(reader, written, item.place) {
                add(&mut spec.mounts, mount);
            }
        }
    }
    if let Some(node) = map.get("tmpfs") {
        for text in reader.notes.strings(node) {
            add(&mut spec.mounts, tmpfs(&text));
        }
    }
    resources::read_configs(reader, map, spec);
    resources::read_secrets(reader, map, spec);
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
                size_bytes = parse_bytes(size).unwrap_or(0)
            }
            Some(("mode", text)) => mode = u32::from_str_radix(text, 8).unwrap_or(0),
            _ => others.push(option.to_owned()),
        }
    }
    let source = MountSource::Tmpfs { size_bytes, mode };
    Mount { target: join("/", target), source, read_only: false, options: others }
}

/// Decides what a mount is: a volume, a path of the machine, or files that travel.
fn resolve(reader: &mut Reader<'_>, written: Written, place: Place) -> Option<Mount> {
    let source = match written.kind {
        Kind::Tmpfs => MountSource::Tmpfs { size_bytes: written.size_bytes, mode: written.mode },
        Kind::Volume => {
            let is_declared = reader.reading.app.volumes.contains_key(&written.source);
            if !written.source.is_empty() && !is_declared {
                let reason = format!("the volume {} is not declared", written.source);
                let advice = "Add it below `volumes:` at the top level";
                reader.notes.refuse(place, reason, advice);
            }
            MountSource::Volume { name: written.source.clone(), subpath: written.subpath.clone() }
        }
        Kind::Bind => bind(reader, &written, place)?,
    };
    let Written { target, read_only, mut options, kind, .. } = written;
    if let MountSource::Volume { name, .. } = &source {
        if options.iter().any(|option| option == "Z") {
            reader.notes.warn(place, "`Z` counts as `z`: a volume has SELinux' shared label", "");
        }
        // The engine refuses the options of other mounts.
        options.retain(|option| {
            ["nocopy", "z", "Z"].contains(&option.as_str()) || option.starts_with("volume-label=")
        });
        let volume = reader.reading.app.volumes.get(name);
        let has_files = volume.is_some_and(|volume| !volume.initial_files.is_empty());
        if kind == Kind::Bind && has_files {
            // The folder hides what the image has there.
            options.push("nocopy".to_owned());
        }
    } else {
        options.retain(|option| option != "nocopy");
    }
    Some(Mount { target, source, read_only, options })
}

fn bind(reader: &mut Reader<'_>, written: &Written, place: Place) -> Option<MountSource> {
    let source = match written.source.strip_prefix('~') {
        Some(rest) => {
            let home = reader.notes.variable(place, "HOME").unwrap_or_else(|| "/root".to_owned());
            format!("{home}/{rest}")
        }
        None => written.source.clone(),
    };
    let path = join(reader.notes.folder(place), &source);
    if path == SOCKET || path == "/run/docker.sock" {
        let reason = "the Docker socket shows only the containers of its own machine";
        reader.notes.warn(place, reason, SOCKET_ADVICE);
    }
    let inside = below(&reader.request.folder, &path);
    let is_local = !source.starts_with('/') || inside.is_some() || path == reader.request.folder;
    if !is_local {
        return Some(MountSource::HostPath { path });
    }
    let relative = inside.unwrap_or(&written.source).to_owned();
    let found = match reader.files.inspect(&path) {
        Ok(found) => found,
        Err(reason) => {
            reader.notes.refuse(place, format!("{source}: {reason}"), "");
            return None;
        }
    };
    match found {
        LocalPath::File(file) => {
            let file = CarriedFile { path: String::new(), ..file };
            carry(reader, &path, std::slice::from_ref(&file));
            Some(MountSource::File { file })
        }
        LocalPath::Folder(files, _) if written.read_only => {
            carry(reader, &path, &files);
            Some(MountSource::Folder { files })
        }
        LocalPath::Folder(files, owner) => {
            if !files.is_empty() {
                let reason = format!(
                    "{source} becomes a volume that begins with these files; later changes to them \
                     are not deployed"
                );
                reader.notes.warn(place, reason, "Add `:ro` if the service only reads them");
            }
            carry(reader, &path, &files);
            Some(folder_volume(reader, &relative, files, owner))
        }
        LocalPath::Missing => {
            let name = relative.rsplit('/').next().unwrap_or_default();
            if FILE_ENDINGS.iter().any(|ending| name.ends_with(ending)) {
                let reason = format!("{source} is not there, so it is an empty folder");
                reader.notes.warn(place, reason, "Create it first if it should be a file");
            }
            Some(folder_volume(reader, &relative, Vec::new(), None))
        }
        LocalPath::TooLarge => {
            let reason = format!("{source} has more than 16 MiB or 2,000 files");
            let advice = "Copy it to the machine, and write its path there, such as /srv/data";
            reader.notes.refuse(place, reason, advice);
            None
        }
        LocalPath::Special => Some(MountSource::HostPath { path }),
    }
}

/// Remembers where the bytes of files are.
fn carry(reader: &mut Reader<'_>, path: &str, files: &[CarriedFile]) {
    let contents = files.iter().map(|file| {
        let path = if file.path.is_empty() { path.to_owned() } else { join(path, &file.path) };
        (file.sha256.clone(), Content::File(path))
    });
    reader.reading.contents.extend(contents);
}

/// The volume that takes the place of a folder beside the Compose file.
fn folder_volume(
    reader: &mut Reader<'_>,
    path: &str,
    initial_files: Vec<CarriedFile>,
    owner: Option<FolderOwner>,
) -> MountSource {
    let name = folder_volume_name(path);
    let volume = VolumeSpec { initial_files, owner, ..VolumeSpec::default() };
    reader.reading.app.volumes.insert(name.clone(), volume);
    MountSource::Volume { name, subpath: None }
}

/// `./data` is `dir-data`, so that it never meets a volume that is called `data`.
fn folder_volume_name(path: &str) -> String {
    let path = path.trim_start_matches("./").trim_end_matches('/');
    let is_plain =
        |character: char| character.is_ascii_alphanumeric() || ['-', '_', '.'].contains(&character);
    if !path.is_empty() && path.chars().all(is_plain) && !path.starts_with('.') {
        return format!("dir-{path}");
    }
    let readable: String =
        path.chars().map(|character| if is_plain(character) { character } else { '-' }).collect();
    let readable = readable.trim_matches(['-', '.']);
    // Different paths must not give the same name.
    let digest = data_encoding::HEXLOWER.encode(&Sha256::digest(path.as_bytes())[..3]);
    format!("dir-{readable}-{digest}").replace("--", "-")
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
        let source = match reader.files.inspect(&path) {
            Ok(LocalPath::File(file)) => {
                let file = CarriedFile { path: String::new(), ..file };
                carry(reader, &path, std::slice::from_ref(&file));
                MountSource::File { file }
            }
            Ok(LocalPath::Folder(files, _)) => {
                carry(reader, &path, &files);
                MountSource::Folder { files }
            }
            Ok(LocalPath::Missing | LocalPath::Special) => {
                reader.notes.refuse(item.place, format!("the file {source} is not there"), "");
                continue;
            }
            Ok(LocalPath::TooLarge) => {
                reader.notes.refuse(item.place, format!("{source} is too large to travel"), "");
                continue;
            }
            Err(reason) => {
                reader.notes.refuse(item.place, format!("{source}: {reason}"), "");
                continue;
            }
        };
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

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn names_of_folder_volumes_differ_and_are_stable() {
        assert_eq!(folder_volume_name("data"), "dir-data");
        assert_eq!(folder_volume_name("./vw-data/"), "dir-vw-data");
        let nested = folder_volume_name("a/b");
        assert!(nested.starts_with("dir-a-b-"), "{nested}");
        assert_ne!(nested, folder_volume_name("a-b"));
        assert_ne!(nested, folder_volume_name("a b"));
    }
}
