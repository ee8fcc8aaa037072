//! The API's types for the volumes on a member.

use raptor_model::{AppName, Name};
use raptor_planner::services::evacuation::{FoundVolume, VolumeListing};
use raptor_planner::services::volumes::AppVolume;
use serde::{Deserialize, Serialize};

/// One volume on one member, as `GET /v1/volumes` lists it.
#[derive(Debug, Clone, PartialEq, Eq, Serialize, Deserialize)]
#[allow(clippy::struct_excessive_bools, reason = "the JSON output has these keys")]
pub struct VolumeReport {
    /// The volume's name. It is empty in a placeholder row, which only says why a member's volumes
    /// are unknown.
    pub name: String,
    /// Whether Docker or raptor manages the volume.
    pub driver: VolumeDriver,
    /// The member that has the volume.
    pub node: Option<Name>,
    /// The directory that contains the volume's data on that member.
    pub path: String,
    /// The apps whose services use the volume.
    pub apps: Vec<AppName>,
    /// The total size of the volume's files, or `None` if the agent cannot read them.
    #[serde(default)]
    pub size_bytes: Option<u64>,
    /// Why no details are known: the volume is missing, or its member or Docker engine does not
    /// respond.
    #[serde(default, skip_serializing_if = "Option::is_none")]
    pub error: Option<String>,
    /// True if an app expects the volume on a member that does not have it.
    #[serde(default, skip_serializing_if = "std::ops::Not::not")]
    pub is_missing: bool,
    /// True if the volume exists but lacks the data that apps have written. Either it is a
    /// different volume than the one that the apps used under this name, or a path that they write
    /// to is missing from it.
    #[serde(default, skip_serializing_if = "std::ops::Not::not")]
    pub lacks_data: bool,
    /// True if the volume is known to contain only directories.
    ///
    /// A placeholder row, which has an empty `name`, gives this field another meaning. There it is
    /// true if the member has never created a Docker volume on request, so that the document knows
    /// all of that member's volumes.
    #[serde(default, skip_serializing_if = "std::ops::Not::not")]
    pub is_empty: bool,
    /// The id of the Docker engine that has the volume. Members on the same host may share an
    /// engine.
    #[serde(default, skip_serializing_if = "Option::is_none")]
    pub engine: Option<String>,
    /// True for a host directory that is at its own path, and not in raptor's storage.
    #[serde(default, skip_serializing_if = "std::ops::Not::not")]
    pub is_original: bool,
    /// True for a host path that is on a network file system, or is a socket or a device.
    #[serde(default, skip_serializing_if = "std::ops::Not::not")]
    pub is_foreign: bool,
}

impl VolumeReport {
    /// Converts the volume reports of one member into a [`VolumeListing`], from which the planner
    /// decides whether removing members would lose data.
    pub fn to_removal_listing<'a>(reports: impl IntoIterator<Item = &'a Self>) -> VolumeListing {
        let mut listing = VolumeListing { is_complete: true, ..VolumeListing::default() };
        for report in reports {
            if report.name.is_empty() {
                listing.is_complete = false;
                listing.may_hide_unused |= !report.is_empty;
            } else if report.error.is_none() {
                listing.found.push(FoundVolume {
                    name: report.name.clone(),
                    engine: report.engine.clone(),
                    is_empty: report.is_empty,
                    lacks_data: report.lacks_data,
                });
            }
        }
        listing
    }

    /// Creates a report that has only a name and a driver.
    pub fn named(name: &str, driver: VolumeDriver) -> Self {
        Self {
            name: name.to_owned(),
            driver,
            node: None,
            path: String::new(),
            apps: Vec::new(),
            size_bytes: None,
            error: None,
            is_missing: false,
            lacks_data: false,
            is_empty: false,
            engine: None,
            is_original: false,
            is_foreign: false,
        }
    }
}

/// The component that manages a volume's files.
#[derive(Debug, Clone, Copy, PartialEq, Eq, PartialOrd, Ord, Serialize, Deserialize)]
#[serde(rename_all = "snake_case")]
pub enum VolumeDriver {
    /// The Docker engine, which manages the volumes of containers.
    Docker,
    /// raptor itself, which keeps the volume of a process task in a plain directory.
    Directory,
}

impl VolumeDriver {
    /// Returns the driver that manages `volume`.
    pub fn of(volume: &AppVolume) -> Self {
        if volume.is_docker_volume { Self::Docker } else { Self::Directory }
    }
}

/// Identifies the volume to create or remove (`POST /v1/volumes` and `DELETE /v1/volumes`).
#[derive(Debug, Clone, PartialEq, Eq, Serialize, Deserialize)]
pub struct VolumeRequest {
    /// The volume's name.
    pub name: String,
    /// Whether Docker or raptor manages the volume.
    pub driver: VolumeDriver,
    /// The volume's member. `None` means the member that receives the request.
    #[serde(default, skip_serializing_if = "Option::is_none")]
    pub node: Option<Name>,
}
