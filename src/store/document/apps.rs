//! The apps in the document, the members that must not run them, and the orders of their certificates.

use std::collections::BTreeSet;

use raptor_model::{AppRecords, CertificateRecords, FieldPath, NodeId};

use crate::document::Document;

/// Top-level key of the apps, by name.
pub const APPS: &str = "apps";

/// Top-level key of the members whose tasks must go to others, by id. Each value says since when.
pub const DRAINED: &str = "drained";

/// Top-level key of the orders of certificates, by host.
pub const CERTIFICATES: &str = "certificates";

impl Document {
    /// The members whose tasks must go to others.
    pub fn drained(&self) -> BTreeSet<NodeId> {
        let drained = self.get(&FieldPath::root().join(DRAINED));
        let nodes = drained.as_ref().and_then(|it| it.as_object()).into_iter().flatten();
        nodes.filter_map(|(node, _)| node.parse().ok()).collect()
    }

    /// The orders of certificates.
    pub fn certificates(&self) -> CertificateRecords {
        self.records(CERTIFICATES, &mut Vec::new())
    }

    /// The apps. One without a desired revision was removed while somebody changed it.
    pub fn apps(&self) -> AppRecords {
        let mut apps: AppRecords = self.records(APPS, &mut Vec::new());
        apps.retain(|_, app| !app.desired.is_empty());
        apps
    }
}
