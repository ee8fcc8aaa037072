//! Writes seccomp profiles to temporary files. A revision contains a profile's text, but the Docker
//! CLI needs a path.

use std::io::Write as _;

use raptor_model::service::{SECCOMP_FLAG, ServiceSpec};
use raptor_sys::error::SystemError;
use tempfile::NamedTempFile;

/// Replaces each inline seccomp profile in `arguments` by the path of a temporary file. The caller
/// must keep the returned files until the container has been created.
pub(super) fn write_profiles(
    arguments: &mut [String],
    service: &ServiceSpec,
) -> Result<Vec<NamedTempFile>, SystemError> {
    let failed = |error| SystemError::io("write a seccomp profile to", std::env::temp_dir(), error);
    let mut files = Vec::new();
    for argument in arguments.iter_mut().filter(|word| service.engine_options.contains(word)) {
        if let Some(profile) =
            argument.strip_prefix(SECCOMP_FLAG).filter(|text| text.starts_with('{'))
        {
            let mut file = NamedTempFile::new().map_err(failed)?;
            file.write_all(profile.as_bytes()).map_err(failed)?;
            *argument = format!("{SECCOMP_FLAG}{}", file.path().display());
            files.push(file);
        }
    }
    Ok(files)
}
