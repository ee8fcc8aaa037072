//! A project in memory.

use std::collections::BTreeMap;

use raptor_model::service::CarriedFile;
use sha2::{Digest, Sha256};

use crate::load::below;
use crate::{LocalPath, ProjectFiles, Reading, Request, read};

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

fn carried(path: &str, text: &str) -> CarriedFile {
    CarriedFile {
        path: path.to_owned(),
        sha256: data_encoding::HEXLOWER.encode(&Sha256::digest(text)),
        size_bytes: text.len() as u64,
        mode: 0o644,
    }
}

impl ProjectFiles for Project {
    fn read(&self, path: &str) -> Result<Option<String>, String> {
        Ok(self.0.get(path).cloned())
    }

    fn inspect(&self, path: &str) -> Result<LocalPath, String> {
        if let Some(text) = self.0.get(path) {
            return Ok(LocalPath::File(carried("", text)));
        }
        let inside = self.0.iter().filter_map(|(file, text)| Some((below(path, file)?, text)));
        let files: Vec<CarriedFile> = inside.map(|(file, text)| carried(file, text)).collect();
        Ok(if files.is_empty() { LocalPath::Missing } else { LocalPath::Folder(files, None) })
    }
}
