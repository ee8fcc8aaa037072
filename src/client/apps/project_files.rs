//! Lets the Compose reader read the files of a project on this host.

use std::io::ErrorKind;
use std::{fs, io};

use raptor_compose::{ProjectFileError, ProjectFiles};
use raptor_sys::files::read_bounded;
use raptor_sys::text_file;

/// Gives the Compose reader access to the project's files on the local file system.
#[derive(Debug, Clone, Copy, Default)]
pub struct LocalProjectFiles;

impl ProjectFiles for LocalProjectFiles {
    fn check_links(&self, directory: &str, path: &str) -> Result<(), ProjectFileError> {
        crate::apps::project_scan::reject_escaping_symlinks(directory.as_ref(), path.as_ref())
    }

    fn read_secret(
        &self,
        path: &str,
    ) -> Result<Option<raptor_compose::SecretFile>, ProjectFileError> {
        Ok(crate::apps::secret_file::read(path)?)
    }

    fn read(&self, path: &str) -> Result<Option<String>, ProjectFileError> {
        none_if_missing(text_file::read(path.as_ref(), text_file::SIZE_MAX))
    }

    fn read_verbatim(&self, path: &str) -> Result<Option<String>, ProjectFileError> {
        let bytes = read_bounded(path.as_ref(), text_file::SIZE_MAX).map_err(|error| error.source);
        none_if_missing(bytes.and_then(|bytes| String::from_utf8(bytes).map_err(io::Error::other)))
    }

    fn list(&self, directory: &str) -> Vec<String> {
        let entries = fs::read_dir(directory).into_iter().flatten().flatten();
        let mut names: Vec<String> =
            entries.filter_map(|entry| entry.file_name().into_string().ok()).collect();
        names.sort();
        names
    }
}

fn none_if_missing(content: io::Result<String>) -> Result<Option<String>, ProjectFileError> {
    match content {
        Ok(text) => Ok(Some(text)),
        Err(error) if error.kind() == ErrorKind::NotFound => Ok(None),
        Err(error) => Err(error.into()),
    }
}

#[cfg(test)]
mod tests {
    use raptor_compose::ReadRequest;
    use raptor_model::service::MountSource;

    use super::*;

    #[test]
    fn project_that_was_saved_on_windows_is_read_but_its_configs_stay_unchanged() {
        let directory = tempfile::tempdir().unwrap();
        let root = directory.path().to_str().unwrap();
        let save_as_utf16 = |name: &str, text: &str| {
            let text = format!("\u{feff}{}", text.replace('\n', "\r\n"));
            let bytes: Vec<u8> = text.encode_utf16().flat_map(u16::to_le_bytes).collect();
            fs::write(directory.path().join(name), bytes).unwrap();
        };
        save_as_utf16(
            "compose.YAML",
            "name: shop\nservices:\n  web: {image: x, environment: [A]}\n",
        );
        save_as_utf16(
            "compose.override.Yml",
            &format!("services: {{web: {{configs: [c]}}}}\nconfigs: {{c: {{file: {root}/c}}}}\n"),
        );
        save_as_utf16(".env", "A=\"früh\nspät\"\n");
        let config = "\u{feff}a\r\n";
        fs::write(directory.path().join("c"), config).unwrap();

        let request = ReadRequest { directory: root.to_owned(), ..ReadRequest::default() };
        let reading = raptor_compose::read(&request, &LocalProjectFiles);

        assert_eq!(reading.errors, []);
        assert_eq!(reading.app.name, "shop");
        let web = &reading.app.services["web"];
        assert_eq!(web.environment["A"], "früh\nspät");
        assert!(
            matches!(&web.mounts[0].source, MountSource::Inline { text, .. } if text == config)
        );
    }
}
