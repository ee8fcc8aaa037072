//! The entry point of `raptor agent task files`, and the list of the jobs that it accepts.

use std::io;

use raptor_api::error::chain;
use serde_json::Value;
use serde_json::value::RawValue;

use crate::host::disk_space::MeasureSpace;
use crate::ingress::hosts_file::SetHosts;
use crate::process::file_job::{FileJob, JobRequest, JobResponse, end_with_agent};
use crate::tasks::boot_marker::CreateBootMarker;
use crate::tasks::data_directories::{
    ExchangeDirectories, FindObstructingMount, RemoveDirectory, ReplaceDirectory,
};
use crate::tasks::data_guard::{CreatePath, FindMissing};
use crate::tasks::nested_mounts::request::ClaimRequest;
use crate::tasks::nested_mounts::{PinMounts, UnpinMounts};
use crate::tasks::project_folder::{ApplyProject, RemoveCopies};
use crate::tasks::task_spec::GiveSecrets;
use crate::upgrade::library::{AddRelease, SelectRelease};
use crate::volumes::local::{ExchangePaths, MeasureDirectories};
use crate::volumes::project_restore::PruneProject;

/// Performs the job from standard input, and returns the line for standard output.
///
/// # Errors
///
/// Fails if the request cannot be read. The failure of a job is part of the returned line.
pub fn serve_file_work() -> io::Result<String> {
    std::thread::Builder::new().spawn(end_with_agent)?;
    let request = serde_json::from_str(&io::read_to_string(io::stdin())?)?;
    Ok(serde_json::to_string(&dispatch(&request))? + "\n")
}

fn dispatch(request: &JobRequest) -> JobResponse {
    let perform = match request.name.as_str() {
        AddRelease::NAME => perform::<AddRelease>,
        ApplyProject::NAME => perform::<ApplyProject>,
        ClaimRequest::NAME => perform::<ClaimRequest>,
        CreateBootMarker::NAME => perform::<CreateBootMarker>,
        CreatePath::NAME => perform::<CreatePath>,
        ExchangeDirectories::NAME => perform::<ExchangeDirectories>,
        ExchangePaths::NAME => perform::<ExchangePaths>,
        FindMissing::NAME => perform::<FindMissing>,
        FindObstructingMount::NAME => perform::<FindObstructingMount>,
        GiveSecrets::NAME => perform::<GiveSecrets>,
        MeasureDirectories::NAME => perform::<MeasureDirectories>,
        MeasureSpace::NAME => perform::<MeasureSpace>,
        PinMounts::NAME => perform::<PinMounts>,
        PruneProject::NAME => perform::<PruneProject>,
        RemoveCopies::NAME => perform::<RemoveCopies>,
        RemoveDirectory::NAME => perform::<RemoveDirectory>,
        ReplaceDirectory::NAME => perform::<ReplaceDirectory>,
        SelectRelease::NAME => perform::<SelectRelease>,
        SetHosts::NAME => perform::<SetHosts>,
        UnpinMounts::NAME => perform::<UnpinMounts>,
        unknown => return Err(format!("there is no file job {unknown:?}")),
    };
    perform(&request.job).map_err(|error| chain(&*error))
}

fn perform<J: FileJob>(job: &RawValue) -> anyhow::Result<Value> {
    let job: J = serde_json::from_str(job.get())?;
    Ok(serde_json::to_value(job.perform()?)?)
}

#[cfg(test)]
mod tests {
    use super::*;
    use crate::process::file_job::encode;

    #[test]
    fn child_performs_an_encoded_job() {
        let directory = tempfile::tempdir().unwrap();
        let encoded = encode(&RemoveDirectory(directory.path().to_owned())).unwrap();
        let request = serde_json::from_slice(&encoded).unwrap();

        assert_eq!(dispatch(&request), Ok(Value::Bool(true)));
        assert!(!directory.path().exists());
    }
}
