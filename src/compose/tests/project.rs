//! A project in memory.

use std::collections::BTreeMap;

use crate::ProjectFileError;
use crate::load::below;
use crate::{ProjectFiles, Reading, Request, read};

pub(super) const FOLDER: &str = "/project";

/// Files by their absolute path.
pub(super) struct Project(BTreeMap<String, String>);

impl Project {
    pub(super) fn new(files: &[(&str, &str)]) -> Self {
        let files = files.iter();
        Self(files.map(|(path, text)| (format!("{FOLDER}/{path}"), (*text).to_owned())).collect())
    }

    pub(super) fn read(&self) -> Reading {
        let request = Request {
            folder: FOLDER.to_owned(),
            variables: [("HOME".to_owned(), "/home/ann".to_owned())].into(),
            ..Request::default()
        };
        read(&request, self)
    }
}

/// Reads one Compose file.
pub(super) fn read_text(text: &str) -> Reading {
    Project::new(&[("compose.yaml", text)]).read()
}

/// Reads one Compose file that must be accepted.
pub(super) fn accept(text: &str) -> Reading {
    let reading = read_text(text);
    assert_eq!(reading.refusals, [], "{text}");
    reading
}

impl ProjectFiles for Project {
    fn read(&self, path: &str) -> Result<Option<String>, ProjectFileError> {
        if self.0.keys().any(|file| below(path, file).is_some()) {
            return Err(std::io::Error::other("it is a folder").into());
        }
        Ok(self.0.get(path).cloned())
    }
}
