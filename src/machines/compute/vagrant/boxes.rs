//! Downloads the boxes `cloud-image/*`, which include the default box, from their publisher.
//!
//! Vagrant looks names up in its public registry, which is being shut down. The publisher
//! serves a catalog for each box instead, with the URL and the checksum of every file. raptor does
//! not simply pass that catalog as `box_url`, because Vagrant before 2.4 ignores architectures and
//! would download the ARM box on a PC. It gives Vagrant a copy with only the suitable entries.
//! Vagrant then downloads the file and verifies its checksum.

use anyhow::{Context, ensure};
use raptor_sys::file_lock::FileLock;
use raptor_sys::files::write_atomic;
use raptor_sys::http::{self, Client, Options};
use raptor_sys::wait::announce_if_slow;
use reqwest::Method;
use serde::{Deserialize, Serialize};
use serde_json::json;

use crate::compute::ComputeCause;
use crate::compute::vagrant::output::{MACHINE_READABLE, Output};
use crate::compute::vagrant::project::{Project, vagrant_home_in};
use crate::compute::vagrant::provider::{LIBVIRT, VIRTUALBOX};
use crate::compute::vagrant::{VagrantDriver, VagrantSettings};

/// The directory of the catalogs, as `boxes/README.md` of
/// <https://github.com/alchemy-solutions/vagrant-cloud-images> documents it.
pub(super) const CATALOGS_URL: &str =
    "https://alchemy-solutions.github.io/vagrant-cloud-images/boxes";

/// The start of the names of that publisher's boxes.
const PUBLISHER_PREFIX: &str = "cloud-image/";

/// Debian's own cloud image, with a login for Vagrant.
const DEFAULT_BOX: &str = "cloud-image/debian-13";

/// The start of the name under which raptor adds a box to Vagrant. A box that the user has added
/// under the publisher's name keeps its source of updates.
const INSTALLED_PREFIX: &str = "raptor-";

/// The box from which a new machine starts.
#[derive(Debug, Clone, PartialEq, Eq)]
pub(super) struct BoxChoice {
    /// The name by which Vagrant knows the box.
    pub(super) name: String,
    pub(super) state: BoxState,
}

#[derive(Debug, Clone, PartialEq, Eq)]
pub(super) enum BoxState {
    /// Vagrant has the box. Like `vagrant up`, raptor uses it even if a newer version exists.
    Installed,
    /// The box has to be added from the publisher's catalog with this name, such as `debian-13`.
    InCatalog(String),
    /// `vagrant up` has to find the box, at `box_url` or in a registry.
    LeftToVagrant,
}

/// One line of `vagrant box list`.
#[derive(Debug)]
struct InstalledBox<'a> {
    name: &'a str,
    provider: &'a str,
    version: &'a str,
}

/// A catalog in Vagrant's format for box metadata.
#[derive(Debug, Deserialize)]
struct Catalog {
    versions: Vec<CatalogVersion>,
}

#[derive(Debug, Serialize, Deserialize)]
struct CatalogVersion {
    version: String,
    providers: Vec<BoxFile>,
}

#[derive(Debug, Default, Serialize, Deserialize)]
#[serde(default)]
struct BoxFile {
    /// The name of the provider.
    name: String,
    architecture: String,
    url: String,
    checksum: String,
    checksum_type: String,
}

/// Returns the name of the default box, or `None` if there is none for `provider` on `architecture`.
pub(super) fn default_box(provider: &str, architecture: &str) -> Option<&'static str> {
    match (provider, architecture) {
        (LIBVIRT | VIRTUALBOX, "x86_64" | "aarch64") => Some(DEFAULT_BOX),
        _ => None,
    }
}

/// Decides which box `wanted` stands for, and where that box comes from. `has_own_registry` says
/// whether the user has told Vagrant to look names up in another registry.
fn choose(
    wanted: &str,
    settings: &VagrantSettings,
    provider: &str,
    installed: &[InstalledBox<'_>],
    has_own_registry: bool,
) -> BoxChoice {
    // The boxes of other providers need not be named after the provider.
    let is_for_provider = |found: &InstalledBox<'_>| {
        found.provider == provider || ![LIBVIRT, VIRTUALBOX].contains(&provider)
    };
    let has_version = |found: &InstalledBox<'_>| {
        settings.box_version.as_deref().is_none_or(|version| version == found.version)
    };
    let choice = |name: &str, otherwise: BoxState| {
        let mut versions = installed.iter().filter(|found| found.name == name);
        let is_installed = versions.any(|found| is_for_provider(found) && has_version(found));
        let state = if is_installed { BoxState::Installed } else { otherwise };
        BoxChoice { name: name.to_owned(), state }
    };

    let as_named = choice(wanted, BoxState::LeftToVagrant);
    let has_own_source =
        has_own_registry || settings.box_url.is_some() || as_named.state == BoxState::Installed;
    if settings.box_name.is_some() && has_own_source {
        return as_named;
    }
    match wanted.strip_prefix(PUBLISHER_PREFIX).filter(|catalog| is_catalog_name(catalog)) {
        Some(catalog) => {
            choice(&format!("{INSTALLED_PREFIX}{catalog}"), BoxState::InCatalog(catalog.to_owned()))
        }
        None => as_named,
    }
}

/// Returns whether `text` can be a file name in a URL without any escaping.
fn is_catalog_name(text: &str) -> bool {
    !text.is_empty()
        && text.bytes().all(|byte| byte.is_ascii_alphanumeric() || b"-._".contains(&byte))
}

/// Returns the versions in `catalog` that have a file for `provider` and `architecture`, each with
/// only that file. Files without a checksum are left out, because Vagrant would accept them unchecked.
fn suitable_versions(catalog: Catalog, provider: &str, architecture: &str) -> Vec<CatalogVersion> {
    let architecture = match architecture {
        "x86_64" => "amd64",
        "aarch64" => "arm64",
        other => other,
    };
    let mut versions = catalog.versions;
    for version in &mut versions {
        version.providers.retain(|file| {
            file.name == provider
                && file.architecture == architecture
                && http::parse_url(&file.url).is_ok()
                && !file.checksum.trim().is_empty()
                && !file.checksum_type.trim().is_empty()
        });
    }
    versions.retain(|version| !version.providers.is_empty());
    versions
}

async fn fetch_catalog(url: &str) -> anyhow::Result<Catalog> {
    // GitHub Pages redirects if the publisher moves to a domain of its own.
    let client = Client::new(Options { follows_redirects: true, ..Options::default() })?;
    let response = client.send(|| client.request(Method::GET, url)).await?;
    ensure!(response.status.is_success(), "the server responded with {}", response.status);
    serde_json::from_slice(&response.body).context("it is not a catalog of boxes")
}

impl VagrantDriver {
    /// Waits until no other machine is getting its box. Two Vagrant processes would download a box
    /// to the same file, and upload it to the same volume of libvirt.
    pub(super) async fn lock_boxes(&self) -> Result<FileLock, ComputeCause> {
        let directory = vagrant_home_in(&self.root);
        let waiting = FileLock::wait_for_directory(&directory);
        Ok(announce_if_slow("another machine to get the box", waiting).await?)
    }

    /// Returns the box for a new machine of `provider`, or `None` if that provider uses no box.
    pub(super) async fn choose_box(
        &self,
        provider: &str,
    ) -> Result<Option<BoxChoice>, ComputeCause> {
        let named = self.settings.box_name.as_deref();
        let Some(wanted) = named.or(default_box(provider, self.architecture)) else {
            return Ok(None);
        };

        let listed = self.query(&self.root, &["box", "list", MACHINE_READABLE]).await?;
        let listed = Output::parse(&listed);
        let installed: Vec<_> = listed
            .values("box-name")
            .zip(listed.values("box-provider"))
            .zip(listed.values("box-version"))
            .map(|((name, provider), version)| InstalledBox { name, provider, version })
            .collect();
        let has_own_registry =
            std::env::var_os("VAGRANT_SERVER_URL").is_some_and(|url| !url.is_empty());
        Ok(Some(choose(wanted, &self.settings, provider, &installed, has_own_registry)))
    }

    /// Downloads the box in the publisher's catalog `catalog_name`, and adds it to Vagrant as `name`.
    pub(super) async fn add_published_box(
        &self,
        project: &Project,
        name: &str,
        catalog_name: &str,
        provider: &str,
    ) -> Result<(), ComputeCause> {
        let url = format!("{}/{catalog_name}.json", self.catalogs_url);
        let unavailable = |problem| ComputeCause::Vagrant { problem, hint: self.box_hint() };
        let catalog = fetch_catalog(&url).await;
        let catalog =
            catalog.map_err(|error| unavailable(format!("cannot read {url}: {error:#}")))?;
        let versions = suitable_versions(catalog, provider, self.architecture);
        if versions.is_empty() {
            let architecture = self.architecture;
            return Err(unavailable(format!(
                "{url} lists no box with a checksum for {provider} on {architecture}"
            )));
        }

        let file = "catalog.json";
        let suitable = json!({"name": name, "versions": versions});
        write_atomic(&project.directory.join(file), suitable.to_string().as_bytes())?;
        let version = self.settings.box_version.as_ref();
        let version = version.map(|version| format!("--box-version={version}"));
        let mut arguments = vec!["box", "add", "--provider", provider, file];
        arguments.extend(version.as_deref());
        let download = self.run_action(project, &arguments);
        announce_if_slow("the download of the box", download).await.map(drop)
    }

    /// Returns the next step for a user whose box cannot be downloaded.
    pub(super) fn box_hint(&self) -> String {
        let path = format!("compute_types.{}", self.compute_type);
        match &self.settings.box_name {
            _ if self.settings.box_url.is_some() => {
                format!("check that {path}.box_url leads to a box for this provider")
            }
            Some(name) if !name.starts_with(PUBLISHER_PREFIX) => format!(
                "Vagrant's public box registry is being shut down: run `raptor config set \
                 {path}.box_url URL` with an address from the publisher of {name}, or `raptor \
                 config unset {path}.box` to use the default box"
            ),
            _ if self.settings.has_box() => format!(
                "check {path}.box and {path}.box_version, and that this computer can reach \
                 github.io and github.com"
            ),
            _ => format!(
                "check that this computer can reach github.io and github.com, and try again; or \
                 set {path}.box and {path}.box_url to another box"
            ),
        }
    }
}

#[cfg(test)]
mod tests;
