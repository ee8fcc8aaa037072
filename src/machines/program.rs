//! What a file of raptor's program says about itself. It is read and never run: it may be for another
//! processor.

use std::env::consts::ARCH;
use std::io::{BufRead as _, Read as _};
use std::ops::RangeInclusive;

use anyhow::{Context as _, Result, ensure};
use flate2::read::GzDecoder;
use raptor_model::{Name, Platform};

use crate::config::ARTEFACT_BYTES_MAX;
use crate::provision::probe::elf_header;

const MARKER: &str = concat!("<raptor-version>", env!("CARGO_PKG_VERSION"), "</raptor-version>");

/// `PROTOCOL_MIN` and `PROTOCOL`, which `concat!` cannot read. A test compares them.
const PROTOCOL_MARKER: &str = "<raptor-protocols>1-1</raptor-protocols>";

const VERSION_LENGTH_MAX: usize = 64;

const ELF: &[u8] = b"\x7fELF";
/// For one processor, and for several.
const MACH_O: [&[u8]; 2] = [b"\xcf\xfa\xed\xfe", b"\xca\xfe\xba\xbe"];

/// Raptor's name for what `uname -m`, Debian, Docker or a Rust target for Linux calls `name`.
pub fn architecture(name: &str) -> &str {
    let triple = name.split_once('-').filter(|(_, rest)| rest.contains("linux"));
    match triple.map_or(name, |(processor, _)| processor) {
        "amd64" | "x86-64" => "x86_64",
        "arm64" => "aarch64",
        "arm" | "armhf" | "armv7l" | "armv8l" => "armv7",
        "riscv64gc" => "riscv64",
        other => other,
    }
}

/// The architecture of the machines that can run this very program; none if it is not for Linux. Tests set
/// `RAPTOR_TEST_PLATFORM` to a value such as `aarch64-macos`.
pub fn own_architecture() -> Option<String> {
    let pretended = std::env::var("RAPTOR_TEST_PLATFORM").ok();
    let own = (Platform::OWN == Platform::Linux).then_some(ARCH);
    let processor = pretended.as_deref().map_or(own, |platform| platform.strip_suffix("-linux"));
    processor.map(|processor| architecture(processor).to_owned())
}

pub fn artefact_name(architecture: &str) -> Name {
    Name::from_hostname(&format!("raptor-{architecture}"))
}

/// A static raptor for Linux.
pub struct Program {
    pub bytes: Vec<u8>,
    pub architecture: &'static str,
    pub version: String,
}

impl Program {
    /// Reads a program, or the archive of a release. The error says why machines cannot run it, or not those
    /// of the architecture `wanted`.
    pub fn read(file: Vec<u8>, wanted: Option<&str>) -> Result<Self> {
        let bytes = unpacked(&file).unwrap_or(file);
        ensure!(!is_mach_o(&bytes), "it is a program for macOS, but members run Linux");
        let header = elf_header(&bytes)
            .context("it is neither a program for Linux nor the archive of a release")?;
        let found = header.architecture.context("it is for an unknown processor")?;
        let wanted = wanted.map_or(found, architecture);
        ensure!(found == wanted, "it is for {found}, not for {wanted}");
        ensure!(!header.is_dynamic, "it is not static: it needs the C library of the machine");
        let version =
            version_in(&bytes).context("it is not raptor, or too old to name its version")?;
        Ok(Self { bytes, architecture: found, version })
    }

    /// The protocols that it speaks. None for a build from before the first release.
    pub fn protocols(&self) -> Option<RangeInclusive<u32>> {
        let text = marked(&self.bytes, PROTOCOL_MARKER)?;
        let (oldest, newest) = text.split_once('-')?;
        Some(oldest.parse().ok()?..=newest.parse().ok()?)
    }
}

/// Whether `file` is raptor or its archive, also one that [`Program::read`] refuses.
pub fn is_raptor(file: &[u8]) -> bool {
    let is_program = file.starts_with(ELF) || is_mach_o(file);
    if is_program { version_in(file).is_some() } else { unpacked(file).is_some() }
}

fn is_mach_o(file: &[u8]) -> bool {
    MACH_O.iter().any(|magic| file.starts_with(magic))
}

/// The file `raptor-*/raptor` of a `.tar.gz`.
fn unpacked(file: &[u8]) -> Option<Vec<u8>> {
    let mut archive = tar::Archive::new(GzDecoder::new(file).take(ARTEFACT_BYTES_MAX));
    let mut entry = archive.entries().ok()?.map_while(Result::ok).find(|entry| {
        let path = entry.path_bytes();
        path.starts_with(b"raptor-")
            && path.ends_with(b"/raptor")
            && entry.header().entry_type().is_file()
    })?;
    let mut bytes = Vec::new();
    entry.read_to_end(&mut bytes).ok()?;
    (bytes.len() as u64 == entry.size()).then_some(bytes)
}

fn version_in(program: &[u8]) -> Option<String> {
    marked(program, MARKER)
}

/// What `program` has between the tags of `marker`.
fn marked(mut program: &[u8], marker: &str) -> Option<String> {
    // The optimiser cannot see through this, so the whole marker stays in this program.
    let tag = std::hint::black_box(marker).get(1..)?.split_inclusive('>').next()?;
    while program.skip_until(b'<').ok()? > 0 {
        let Some(rest) = program.strip_prefix(tag.as_bytes()) else { continue };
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
    use raptor_model::version::{BUILD, PROTOCOL, PROTOCOL_MIN};

    use super::*;

    pub(crate) const AARCH64: u8 = 183;
    pub(crate) const ARMV7: u8 = 40;

    /// A header without segments, and the marker.
    pub(crate) fn program(machine: u8, version: &str) -> Vec<u8> {
        let mut bytes = b"\x7fELF\x02\x01".to_vec();
        bytes.resize(64, 0);
        bytes[18] = machine;
        bytes.extend(MARKER.replace(BUILD, version).bytes());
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
    fn program_and_its_archive_tell_architecture_and_version() {
        let bare = program(AARCH64, "7.0.1-rc.2");
        for file in [archive("raptor-aarch64-linux/raptor", &bare), bare.clone()] {
            assert!(is_raptor(&file));
            for wanted in [None, Some("arm64"), Some("aarch64-unknown-linux-gnu")] {
                let read = Program::read(file.clone(), wanted).unwrap();
                assert_eq!((read.architecture, read.version.as_str()), ("aarch64", "7.0.1-rc.2"));
                assert_eq!(read.bytes, bare);
            }
        }
        for wanted in ["armhf", "armv7l", "armv8l", "armv7-unknown-linux-gnueabihf"] {
            assert!(Program::read(program(ARMV7, "1"), Some(wanted)).is_ok(), "{wanted}");
        }
    }

    #[test]
    fn files_that_machines_cannot_run_are_refused_with_the_reason() {
        let for_mac = [MACH_O[0], MARKER.as_bytes()].concat();
        let mut dynamic = program(AARCH64, "1");
        // One segment, which names the dynamic linker.
        (dynamic[32], dynamic[54], dynamic[56], dynamic[40]) = (40, 4, 1, 3);
        for (file, wanted, is_meant, why) in [
            (archive("raptor-aarch64-macos/raptor", &for_mac), "arm64", true, "for macOS"),
            (for_mac, "arm64", true, "for macOS"),
            (dynamic, "arm64", true, "not static"),
            (program(AARCH64, "1"), "amd64", true, "for aarch64, not for x86_64"),
            (program(AARCH64, "1"), "aarch64-apple-darwin", true, "not for aarch64-apple"),
            (program(ARMV7, "1"), "armv6l", true, "not for armv6l"),
            (program(AARCH64, "../1"), "arm64", false, "not raptor"),
            (format!("#!/bin/sh\n# {MARKER}\n").into_bytes(), "arm64", false, "neither"),
            (archive("photos/raptor", b"bird"), "arm64", false, "neither"),
        ] {
            assert_eq!(is_raptor(&file), is_meant, "{why}");
            let error = Program::read(file, Some(wanted)).err().unwrap().to_string();
            assert!(error.contains(why), "{error}");
        }
    }

    #[test]
    fn built_program_contains_its_version_and_protocols() {
        let own = std::fs::read(std::env::current_exe().unwrap()).unwrap();
        assert_eq!(version_in(&own).as_deref(), Some(BUILD));
        let own = Program { bytes: own, architecture: ARCH, version: BUILD.to_owned() };
        assert_eq!(own.protocols(), Some(PROTOCOL_MIN..=PROTOCOL));
    }
}
