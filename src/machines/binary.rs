//! Reads the architecture, version and protocols of a raptor binary. The binary is never run,
//! because it may be for another architecture.

use std::env::consts::ARCH;
use std::fs::File;
use std::io::{BufRead as _, Read as _};
use std::ops::RangeInclusive;
use std::path::Path;

use anyhow::{Context as _, Result, ensure};
use flate2::read::GzDecoder;
use raptor_model::{Name, Platform};

use crate::config::ARTEFACT_BYTES_MAX;
use crate::provision::probe::elf_header;

/// The text that every raptor binary contains, so that its version can be found without running it.
const VERSION_MARKER: &str =
    concat!("<raptor-version>", env!("CARGO_PKG_VERSION"), "</raptor-version>");

/// The text by which a binary states its `PROTOCOL_MIN` and `PROTOCOL`. The numbers are repeated
/// here because `concat!` cannot read constants. A test compares them.
const PROTOCOL_MARKER: &str = "<raptor-protocols>1-3</raptor-protocols>";

const VERSION_LENGTH_MAX: usize = 64;

/// Advice for a dynamically linked binary that a machine cannot run.
pub const STATIC_BUILD_HINT: &str = "run `cargo install --locked --path .` in a clone of raptor's \
    repository, with RUSTFLAGS unset, to build a static binary that needs no libraries";

/// How many bytes at the start of a binary contain its ELF header and its table of segments.
const HEADERS_BYTES: u64 = 4096;

const ELF_MAGIC: &[u8] = b"\x7fELF";
/// The magic numbers of macOS binaries: for a single architecture, and for universal binaries.
const MACH_O_MAGICS: [&[u8]; 2] = [b"\xcf\xfa\xed\xfe", b"\xca\xfe\xba\xbe"];

/// Converts the name of an architecture from `uname -m`, Debian, Docker or a Rust target for Linux
/// to raptor's name for it. Unknown names are returned unchanged.
pub fn normalise_architecture(name: &str) -> &str {
    let triple = name.split_once('-').filter(|(_, rest)| rest.contains("linux"));
    match triple.map_or(name, |(cpu, _)| cpu) {
        "amd64" | "x86-64" => "x86_64",
        "arm64" => "aarch64",
        "arm" | "armhf" | "armv7l" | "armv8l" => "armv7",
        "riscv64gc" => "riscv64",
        other => other,
    }
}

/// Returns the architecture of the machines that can run the current binary, or `None` if it is not
/// for Linux.
///
/// Tests override the platform by setting `RAPTOR_TEST_PLATFORM` to a value such as
/// `aarch64-macos`.
pub fn own_architecture() -> Option<String> {
    let pretended = std::env::var("RAPTOR_TEST_PLATFORM").ok();
    let cpu = match pretended.as_deref() {
        Some(platform) => platform.strip_suffix("-linux")?,
        None if Platform::CURRENT == Platform::Linux => ARCH,
        None => return None,
    };
    Some(normalise_architecture(cpu).to_owned())
}

/// Returns the name of the artefact that holds the raptor binary for `architecture`.
pub fn artefact_name(architecture: &str) -> Name {
    Name::from_hostname(&format!("raptor-{architecture}"))
}

/// A raptor binary for Linux.
pub struct Binary {
    /// The content of the binary, unpacked if it came in an archive.
    pub bytes: Vec<u8>,
    /// The architecture, as [`normalise_architecture`] names it.
    pub architecture: &'static str,
    /// The version of raptor that the binary contains, such as `0.1.0`.
    pub version: String,
}

impl Binary {
    /// Inspects the content of a raptor binary, or of a release archive that contains one.
    ///
    /// # Errors
    ///
    /// Fails if the file is not a raptor binary for Linux, or if it is not for the
    /// architecture `wanted`.
    pub fn read(file: Vec<u8>, wanted: Option<&str>) -> Result<Self> {
        let bytes = extract_binary(&file).unwrap_or(file);
        ensure!(!is_mach_o(&bytes), "it is a macOS binary, but members run Linux");
        let header =
            elf_header(&bytes).context("it is neither a Linux binary nor a release archive")?;
        let found = header.architecture.context("it is for an unknown architecture")?;
        let wanted = wanted.map_or(found, normalise_architecture);
        ensure!(found == wanted, "it is for {found}, not for {wanted}");
        let version =
            version_in(&bytes).context("it is not raptor, or too old to report its version")?;
        Ok(Self { bytes, architecture: found, version })
    }

    /// Returns the range of protocol versions that the binary supports, or `None` for a build from
    /// before the first release.
    pub fn protocols(&self) -> Option<RangeInclusive<u32>> {
        let text = find_marked_text(&self.bytes, PROTOCOL_MARKER)?;
        let (oldest, newest) = text.split_once('-')?;
        Some(oldest.parse().ok()?..=newest.parse().ok()?)
    }
}

/// Returns whether `file` is a raptor binary or a release archive, including one that
/// [`Binary::read`] rejects.
pub fn is_raptor(file: &[u8]) -> bool {
    let is_binary = file.starts_with(ELF_MAGIC) || is_mach_o(file);
    if is_binary { version_in(file).is_some() } else { extract_binary(file).is_some() }
}

/// Returns whether the file at `path` is a Linux binary that needs the machine's shared libraries.
/// `cargo install --git` builds such a binary, because it ignores `.cargo/config.toml`.
pub fn is_dynamically_linked(path: &Path) -> bool {
    let mut start = Vec::new();
    let read = File::open(path).and_then(|file| file.take(HEADERS_BYTES).read_to_end(&mut start));
    read.is_ok() && elf_header(&start).is_some_and(|header| header.is_dynamic)
}

fn is_mach_o(file: &[u8]) -> bool {
    MACH_O_MAGICS.iter().any(|magic| file.starts_with(magic))
}

/// Extracts the file `raptor-*/raptor` from a `.tar.gz` archive. Returns `None` if it is missing or
/// truncated.
fn extract_binary(file: &[u8]) -> Option<Vec<u8>> {
    let mut archive = tar::Archive::new(GzDecoder::new(file).take(ARTEFACT_BYTES_MAX));
    let mut entry = archive.entries().ok()?.map_while(Result::ok).find(|entry| {
        let path = entry.path_bytes();
        path.starts_with(b"raptor-")
            && path.ends_with(b"/raptor")
            && entry.header().entry_type().is_file()
    })?;
    let mut bytes = Vec::new();
    entry.read_to_end(&mut bytes).ok()?;
    if bytes.len() as u64 == entry.size() { Some(bytes) } else { None }
}

fn version_in(binary: &[u8]) -> Option<String> {
    find_marked_text(binary, VERSION_MARKER)
}

/// Searches `binary` for the opening tag of `marker`, and returns the text between that tag and the
/// closing tag.
fn find_marked_text(mut binary: &[u8], marker: &str) -> Option<String> {
    // `black_box` keeps the optimiser from dropping parts of the marker, which must stay whole in
    // this binary.
    let tag = std::hint::black_box(marker).get(1..)?.split_inclusive('>').next()?;
    while binary.skip_until(b'<').ok()? > 0 {
        let Some(rest) = binary.strip_prefix(tag.as_bytes()) else { continue };
        let is_part = |byte: &&u8| byte.is_ascii_alphanumeric() || b".-+".contains(byte);
        let (version, end) =
            rest.split_at(rest.iter().take(VERSION_LENGTH_MAX).take_while(is_part).count());
        if !version.is_empty() && end.starts_with(b"</") {
            return String::from_utf8(version.to_vec()).ok();
        }
    }
    None
}

#[cfg(test)]
pub(crate) mod tests {
    use flate2::Compression;
    use flate2::write::GzEncoder;
    use raptor_model::version::{PROTOCOL, PROTOCOL_MIN, RELEASE_VERSION};

    use super::*;

    pub(crate) const AARCH64: u8 = 183;
    pub(crate) const ARMV7: u8 = 40;

    /// Returns a minimal binary: an ELF header without segments, followed by the version marker.
    pub(crate) fn binary(machine: u8, version: &str) -> Vec<u8> {
        let mut bytes = b"\x7fELF\x02\x01".to_vec();
        bytes.resize(64, 0);
        bytes[18] = machine;
        bytes.extend(VERSION_MARKER.replace(RELEASE_VERSION, version).bytes());
        bytes
    }

    pub(crate) fn archive(path: &str, content: &[u8]) -> Vec<u8> {
        let mut archive = tar::Builder::new(GzEncoder::new(Vec::new(), Compression::fast()));
        let mut header = tar::Header::new_gnu();
        header.set_entry_type(tar::EntryType::Regular);
        header.set_size(content.len() as u64);
        archive.append_data(&mut header, path, content).unwrap();
        archive.into_inner().unwrap().finish().unwrap()
    }

    #[test]
    fn binary_and_its_archive_tell_architecture_and_version() {
        let bare = binary(AARCH64, "7.0.1-rc.2");
        for file in [archive("raptor-aarch64-linux/raptor", &bare), bare.clone()] {
            assert!(is_raptor(&file));
            for wanted in [None, Some("arm64"), Some("aarch64-unknown-linux-gnu")] {
                let read = Binary::read(file.clone(), wanted).unwrap();
                assert_eq!((read.architecture, read.version.as_str()), ("aarch64", "7.0.1-rc.2"));
                assert_eq!(read.bytes, bare);
            }
        }
        for wanted in ["armhf", "armv7l", "armv8l", "armv7-unknown-linux-gnueabihf"] {
            assert!(Binary::read(binary(ARMV7, "1"), Some(wanted)).is_ok(), "{wanted}");
        }
    }

    #[test]
    fn dynamically_linked_binary_is_recognised_and_accepted() {
        let fixed = binary(AARCH64, "1");
        let mut dynamic = fixed.clone();
        // One segment, which names the dynamic linker.
        dynamic[32] = 40;
        dynamic[54] = 4;
        dynamic[56] = 1;
        dynamic[40] = 3;

        let file = tempfile::NamedTempFile::new().unwrap();
        for (bytes, is_dynamic) in [(fixed, false), (dynamic, true)] {
            std::fs::write(&file, &bytes).unwrap();
            assert_eq!(is_dynamically_linked(file.path()), is_dynamic);
            assert!(Binary::read(bytes, Some("arm64")).is_ok());
        }
    }

    #[test]
    fn files_that_machines_cannot_run_are_refused_with_the_reason() {
        let for_mac = [MACH_O_MAGICS[0], VERSION_MARKER.as_bytes()].concat();
        for (file, wanted, is_recognised, reason) in [
            (archive("raptor-aarch64-macos/raptor", &for_mac), "arm64", true, "a macOS binary"),
            (for_mac, "arm64", true, "a macOS binary"),
            (binary(AARCH64, "1"), "amd64", true, "for aarch64, not for x86_64"),
            (binary(AARCH64, "1"), "aarch64-apple-darwin", true, "not for aarch64-apple"),
            (binary(ARMV7, "1"), "armv6l", true, "not for armv6l"),
            (binary(AARCH64, "../1"), "arm64", false, "not raptor"),
            (format!("#!/bin/sh\n# {VERSION_MARKER}\n").into_bytes(), "arm64", false, "neither"),
            (archive("photos/raptor", b"bird"), "arm64", false, "neither"),
        ] {
            assert_eq!(is_raptor(&file), is_recognised, "{reason}");
            let error = Binary::read(file, Some(wanted)).err().unwrap().to_string();
            assert!(error.contains(reason), "{error}");
        }
    }

    #[test]
    fn built_binary_contains_its_version_and_protocols() {
        let own = std::fs::read(std::env::current_exe().unwrap()).unwrap();
        assert_eq!(version_in(&own).as_deref(), Some(RELEASE_VERSION));
        let own = Binary { bytes: own, architecture: ARCH, version: RELEASE_VERSION.to_owned() };
        assert_eq!(own.protocols(), Some(PROTOCOL_MIN..=PROTOCOL));
    }
}
