//! An in-memory Compose project for tests.

use std::collections::BTreeMap;

use crate::ProjectFileError;
use crate::load::relative_to;
use crate::{ParsedProject, ProjectFiles, ReadRequest, read};

pub(super) const DIRECTORY: &str = "/project";

/// An in-memory project: the contents of each file, keyed by its absolute path.
pub(super) struct Project(BTreeMap<String, String>);

impl Project {
    pub(super) fn new(files: &[(&str, &str)]) -> Self {
        let files = files.iter();
        Self(
            files.map(|(path, text)| (format!("{DIRECTORY}/{path}"), (*text).to_owned())).collect(),
        )
    }

    pub(super) fn read(&self) -> ParsedProject {
        let request = ReadRequest {
            directory: DIRECTORY.to_owned(),
            variables: [("HOME".to_owned(), "/home/ann".to_owned())].into(),
            ..ReadRequest::default()
        };
        read(&request, self)
    }
}

/// Reads one Compose file.
pub(super) fn read_text(text: &str) -> ParsedProject {
    Project::new(&[("compose.yaml", text)]).read()
}

/// Reads one Compose file, and asserts that it has no errors.
pub(super) fn accept(text: &str) -> ParsedProject {
    let reading = read_text(text);
    assert_eq!(reading.errors, [], "{text}");
    reading
}

impl ProjectFiles for Project {
    fn read(&self, path: &str) -> Result<Option<String>, ProjectFileError> {
        if self.0.keys().any(|file| relative_to(path, file).is_some()) {
            return Err(std::io::Error::other("it is a directory").into());
        }
        Ok(self.0.get(path).cloned())
    }
}
