//! `machine.json`: identifies a folder as a machine.

use std::fs::OpenOptions;
use std::io::{self, Read};
use std::os::unix::fs::OpenOptionsExt;
use std::path::Path;

use raptor_model::{ClusterId, Labels, MachineSpec, Name, RequestId};
use raptor_sys::files::write_atomic;
use rustix::fs::OFlags;
use serde::{Deserialize, Serialize};
use serde_json::{Map, Value};

use crate::compute::error::ComputeCause;

const FILE: &str = "machine.json";
const VERSION: u32 = 1;
/// Far larger than any record.
const SIZE_MAX: u64 = 256 * 1024;

/// The record of a local machine.
#[derive(Debug, Clone, PartialEq, Eq, Serialize, Deserialize)]
pub(in crate::compute) struct Record {
    version: u32,
    pub(in crate::compute) request_id: RequestId,
    pub(in crate::compute) cluster: ClusterId,
    pub(in crate::compute) name: Name,
    #[serde(default)]
    pub(in crate::compute) labels: Labels,
    #[serde(flatten)]
    rest: Map<String, Value>,
}

impl Record {
    pub(in crate::compute) fn of(spec: &MachineSpec) -> Self {
        Self {
            version: VERSION,
            request_id: spec.request_id,
            cluster: spec.cluster,
            name: spec.name.clone(),
            labels: spec.labels.clone(),
            rest: Map::new(),
        }
    }

    /// Reads the record of `folder`; refuses a symbolic link.
    pub(in crate::compute) fn read(folder: &Path) -> io::Result<Self> {
        let no_follow = i32::try_from(OFlags::NOFOLLOW.bits()).unwrap_or(0);
        let file = OpenOptions::new().read(true).custom_flags(no_follow).open(folder.join(FILE))?;
        let mut text = Vec::new();
        file.take(SIZE_MAX).read_to_end(&mut text)?;
        let record: Self = serde_json::from_slice(&text)?;
        if record.version != VERSION {
            let message = format!("version {} is not {VERSION}", record.version);
            return Err(io::Error::new(io::ErrorKind::InvalidData, message));
        }
        Ok(record)
    }

    /// Writes the record into the new folder `staging` and waits until it is on disk.
    pub(in crate::compute) fn write(&self, staging: &Path) -> Result<(), ComputeCause> {
        let path = staging.join(FILE);
        let text = serde_json::to_vec_pretty(self)
            .map_err(|error| ComputeCause::io("write", &path, error.into()))?;
        Ok(write_atomic(&path, &text)?)
    }
}

#[cfg(test)]
mod tests {
    use super::*;
    use crate::compute::conformance::spec;

    #[test]
    fn machine_record_file_is_private_and_can_be_read_back() {
        let folder = tempfile::tempdir().unwrap();
        let record = Record::of(&spec("web-1", 1, 1));
        record.write(folder.path()).unwrap();
        assert_eq!(Record::read(folder.path()).unwrap(), record);
        let mode = std::os::unix::fs::PermissionsExt::mode(
            &folder.path().join(FILE).metadata().unwrap().permissions(),
        );
        assert_eq!(mode & 0o777, 0o600);
    }

    #[test]
    fn damaged_newer_and_symlinked_machine_records_are_refused() {
        let folder = tempfile::tempdir().unwrap();
        let path = folder.path().join(FILE);
        let later = serde_json::to_string(&Record { version: 2, ..Record::of(&spec("a", 1, 1)) });
        for text in ["", "{", "{\"version\":1}", &later.unwrap()] {
            std::fs::write(&path, text).unwrap();
            assert!(Record::read(folder.path()).is_err(), "{text}");
        }
        let real = folder.path().join("elsewhere");
        std::fs::write(&real, serde_json::to_vec(&Record::of(&spec("a", 1, 1))).unwrap()).unwrap();
        std::fs::remove_file(&path).unwrap();
        std::os::unix::fs::symlink(&real, &path).unwrap();
        assert!(Record::read(folder.path()).is_err());
    }
}
