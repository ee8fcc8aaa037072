//! The entry point of `raptor agent task files`, and the list of the jobs that it accepts.

use std::io;

use serde_json::Value;
use serde_json::value::RawValue;

use crate::host::disk_space::MeasureSpace;
use crate::ingress::hosts_file::SetHosts;
use crate::process::child_process;
use crate::process::file_job::{FileJob, FileJobRequest, JobFailure};
use crate::tasks::boot_marker::CreateBootMarker;
use crate::tasks::data_directories::{
    ExchangeDirectories, FindObstructingMount, RemoveDirectory, ReplaceDirectory,
};
use crate::tasks::data_guard::{CreateBindSource, FindMissingPaths};
use crate::tasks::host_directories::{FindForeignPaths, FindSingleFiles, InspectOriginal};
use crate::tasks::nested_mounts::request::ClaimRequest;
use crate::tasks::nested_mounts::{PinMounts, UnpinMounts};
use crate::tasks::project_directory::{ApplyProject, RemoveCopies};
use crate::tasks::task_spec::ApplySecretPermissions;
use crate::upgrade::library::{AddRelease, SelectRelease};
use crate::volumes::local::ExchangePaths;
use crate::volumes::measure::MeasureDirectories;
use crate::volumes::project_restore::PruneProject;
use crate::volumes::restore::original::{PrepareOriginal, ReplaceOriginal};

/// Performs the job from standard input, reports its result, and exits.
///
/// # Errors
///
/// Fails if the request cannot be read.
pub fn serve_file_work() -> io::Result<()> {
    child_process::serve(|request: FileJobRequest| {
        dispatch(&request).map_err(|error| JobFailure::from_error(&*error))
    })
}

fn dispatch(request: &FileJobRequest) -> anyhow::Result<Value> {
    let perform = match request.name.as_str() {
        AddRelease::NAME => perform::<AddRelease>,
        ApplyProject::NAME => perform::<ApplyProject>,
        ClaimRequest::NAME => perform::<ClaimRequest>,
        CreateBootMarker::NAME => perform::<CreateBootMarker>,
        CreateBindSource::NAME => perform::<CreateBindSource>,
        ExchangeDirectories::NAME => perform::<ExchangeDirectories>,
        ExchangePaths::NAME => perform::<ExchangePaths>,
        FindMissingPaths::NAME => perform::<FindMissingPaths>,
        FindObstructingMount::NAME => perform::<FindObstructingMount>,
        ApplySecretPermissions::NAME => perform::<ApplySecretPermissions>,
        FindForeignPaths::NAME => perform::<FindForeignPaths>,
        FindSingleFiles::NAME => perform::<FindSingleFiles>,
        InspectOriginal::NAME => perform::<InspectOriginal>,
        PrepareOriginal::NAME => perform::<PrepareOriginal>,
        ReplaceOriginal::NAME => perform::<ReplaceOriginal>,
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
        unknown => anyhow::bail!("there is no file job {unknown:?}"),
    };
    perform(&request.job)
}

fn perform<J: FileJob>(job: &RawValue) -> anyhow::Result<Value> {
    let job: J = serde_json::from_str(job.get())?;
    Ok(serde_json::to_value(job.perform()?)?)
}

#[cfg(test)]
mod tests {
    use super::*;
    use crate::process::child_process::{read_message, write_message};

    #[test]
    fn child_performs_an_encoded_job() {
        let directory = tempfile::tempdir().unwrap();
        let request = FileJobRequest::new(&RemoveDirectory(directory.path().to_owned())).unwrap();
        let mut encoded = Vec::new();
        write_message(&mut encoded, &request, &[]).unwrap();
        let (request, _) = read_message(&mut encoded.as_slice()).unwrap();

        assert_eq!(dispatch(&request).unwrap(), Value::Bool(true));
        assert!(!directory.path().exists());
    }
}
