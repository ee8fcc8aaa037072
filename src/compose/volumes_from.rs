//! `volumes_from`: the mounts of another service.

use raptor_model::service::Mount;

use crate::mounts;
use crate::node::Map;
use crate::read::Reader;

/// Gives the services the mounts of those that they name. Their own mounts win.
pub(super) fn read(reader: &mut Reader<'_>, services: &Map) {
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
            service.depends_on.entry(other.to_owned()).or_default();
            for mount in &source.mounts {
                let read_only = mount.read_only || mode == "ro";
                mounts::add(&mut taken, Mount { read_only, ..mount.clone() });
            }
        }
        for mount in std::mem::take(&mut service.mounts) {
            mounts::add(&mut taken, mount);
        }
        service.mounts = taken;
    }
}
