//! Tests loading, validating, ordering and packing modules.

use raptor_sys::files::{create_directory, write_atomic};

use super::*;
use crate::config::load::merge;
use crate::config::module::manifest::Script;
use crate::config::module::resolve_dependency_order;

fn home_with(files: &[(&str, &str)]) -> (tempfile::TempDir, Home) {
    let directory = tempfile::tempdir().unwrap();
    let home = Home::new(directory.path());
    for (name, content) in files {
        let path = home.modules_directory().join(name);
        create_directory(path.parent().unwrap()).unwrap();
        write_atomic(&path, content.as_bytes()).unwrap();
    }
    (directory, home)
}

/// Returns the merged settings that `modules` contribute to the layer `name`.
fn settings(modules: &Modules, name: LayerName) -> Value {
    let mut merged = Value::Object(Map::new());
    for layer in modules.layers().into_iter().filter(|layer| layer.name == name) {
        merge(&mut merged, &layer.value);
    }
    merged
}

/// Installs `files` as modules, and returns the first line of the load error without the directory
/// in its path.
fn error_message(files: &[(&str, &str)]) -> String {
    let (_directory, home) = home_with(files);
    let message = Modules::load(&home).unwrap_err().to_string();
    message.lines().next().unwrap().rsplit('/').next().unwrap().to_owned()
}

const WEB: &str = r#"
kind = "provisioning"
name = "web"
version = "1"

[[steps]]
name = "install"
check = { inline = "command -v nginx" }
apply = "install.sh"
timeout_s = 60
when = ["debian"]
"#;

#[test]
fn bundled_modules_are_valid() {
    let (_directory, home) = home_with(&[]);
    let modules = Modules::load(&home).unwrap();
    assert_eq!(modules.find_compute_type("local").unwrap().manifest.driver, "local");
    assert!(modules.find_compute_type("docker").unwrap().file("module.toml").is_some());
    assert!(modules.find_provisioning("headless").is_some());
    let layer = settings(&modules, LayerName::Bundled);
    assert_eq!(layer["compute_types"]["docker"]["driver"], "docker");
    assert_eq!(layer["server_types"]["headless"]["modules"][0], "headless");
    assert_eq!(settings(&modules, LayerName::Installed), serde_json::json!({}));
}

#[test]
fn installed_module_replaces_a_bundled_module_of_the_same_name() {
    let mine = "kind = \"compute_type\"\nname = \"docker\"\ndriver = \"docker\"\n[config]\nimage = \"mine\"";
    let (_directory, home) = home_with(&[
        ("provisioning/web/module.toml", WEB),
        ("provisioning/web/install.sh", "apt-get install nginx"),
        ("compute_types/docker/module.toml", mine),
    ]);
    let modules = Modules::load(&home).unwrap();
    let web = modules.find_provisioning("web").unwrap();
    assert_eq!(web.file("install.sh"), Some(b"apt-get install nginx".as_slice()));
    assert_eq!(web.manifest.steps[0].apply, Some(Script::File("install.sh".to_owned())));
    assert_eq!(web.manifest.steps[0].check, Some(Script::Inline("command -v nginx".to_owned())));
    let docker = &settings(&modules, LayerName::Installed)["compute_types"]["docker"];
    assert_eq!(docker["image"], "mine");
    assert!(settings(&modules, LayerName::Bundled)["compute_types"].get("docker").is_none());
}

#[test]
fn extension_of_a_module_manifest_may_have_any_letter_case() {
    let (_directory, home) = home_with(&[
        ("provisioning/web/module.TOML", WEB),
        ("provisioning/web/install.sh", "apt-get install nginx"),
    ]);
    let modules = Modules::load(&home).unwrap();
    assert_eq!(modules.find_provisioning("web").unwrap().manifest.name, "web");
}

#[test]
fn firewall_module_accepts_only_ports() {
    let (_directory, home) = home_with(&[]);
    let modules = Modules::load(&home).unwrap();
    let variables = &modules.find_provisioning("firewall").unwrap().manifest.variables;

    for name in ["ssh_ports", "tcp_ports", "udp_ports"] {
        let resolve =
            |item| variables[name].resolve_to_string(Some(&serde_json::json!(["1", item])));
        assert_eq!(resolve("8000-65535").unwrap(), "1, 8000-65535");
        for item in
            ["80 } accept; tcp dport { 1-65535", "80\n", "", "0", "080", "+1", "65536", "9-8"]
        {
            let error = resolve(item).unwrap_err().to_string();
            assert!(error.contains("is not a port"), "{name}: {error}");
        }
    }
}

#[test]
fn module_manifest_reads_the_same_from_toml_and_json() {
    let manifest: ProvisioningManifest = manifest::parse(WEB, true, &LayerSource::Merged).unwrap();
    let json = serde_json::to_string(&manifest).unwrap();
    let again: ProvisioningManifest = manifest::parse(&json, false, &LayerSource::Merged).unwrap();
    assert_eq!(again, manifest);
}

#[test]
fn error_in_a_module_manifest_names_its_place() {
    let name = "provisioning/web/module.toml";
    for (text, expected) in [
        (
            "kind = \"provisioning\"\nname = \"web\"\nvresion = \"1\"",
            "module.toml:3:1: vresion: unknown key; did you mean \"version\"? (known: kind, name, ",
        ),
        (
            "kind = \"provisioning\"\nname = 3",
            "module.toml:2:8: name: expected a string, found the number 3",
        ),
        ("kind = ", "module.toml:1:8: string values must be quoted, expected literal string"),
        (
            "kind = \"provisioning\"\nname = \"wbe\"",
            "module.toml: name: expected \"web\", the name of its directory, found \"wbe\"",
        ),
        (
            "kind = \"compute_type\"\nname = \"web\"",
            "module.toml: kind: expected \"provisioning\" in this directory, found \"compute_type\"",
        ),
        (
            WEB,
            "module.toml: steps.0.apply: the module has no file \"install.sh\"; to run a command, \
             write { inline = \"...\" }",
        ),
    ] {
        let error = error_message(&[(name, text)]);
        assert!(error.starts_with(expected), "{error}");
    }
    assert_eq!(
        error_message(&[("provisioning/web/other.txt", "")]),
        "module.toml: the module has no manifest (module.toml or module.json)"
    );
    assert_eq!(
        error_message(&[("provisioning/web/module.json", "{\n \"kind\": 1\n}")]),
        "module.json:2:2: kind: expected a string, found the number 1"
    );
}

#[test]
fn module_steps_that_cannot_work_are_refused_when_loaded() {
    let manifest = "kind = \"provisioning\"\nname = \"web\"\n";
    let file = |keys: &str| {
        format!("steps = [{{ name = \"a\", files = [{{ source = \"conf\", {keys} }}] }}]")
    };
    let packages = |packages: &str| format!("steps = [{{ name = \"a\", packages = {packages} }}]");
    for (text, expected) in [
        ("steps = [{ name = \"a\" }]".to_owned(), "steps.0: a step needs `apply`, `packages` or"),
        (file("path = \"etc/conf\""), "steps.0.files.0.path: \"etc/conf\" is not a plain absolute"),
        (file("path = \"/etc/../conf\""), "steps.0.files.0.path: "),
        (
            file("path = \"/etc/conf\", mode = \"rw\""),
            "steps.0.files.0.mode: \"rw\" is not an octal",
        ),
        (
            file("path = \"/etc/conf\", owner = \"a b\""),
            "steps.0.files.0.owner: \"a b\" is not USER",
        ),
        (
            file("path = \"/etc/conf\", template = true"),
            "steps.0.files.0.source: line 2: there is no variable \"prot\"",
        ),
        (
            "overrides.docker.a = 1".to_owned(),
            "overrides.docker: this module is not listed in `requires`",
        ),
        (
            "client = { server.port = 1, environment.A = \"${port}\" }".to_owned(),
            "client.environment: A: line 1: there is no variable \"port\"",
        ),
        (packages("{ apt = [\"nginx\"] }"), "steps.0.packages.apt: not a package manager that"),
        (packages("{ apk = [\"-y\"] }"), "steps.0.packages.apk: \"-y\" is not a package name"),
        (
            "variables = { PATH = \"/\" }".to_owned(),
            "variables.PATH: not a valid name for a script variable",
        ),
        (
            "variables = { a = { type = \"integer\", default = \"b\" } }".to_owned(),
            "variables.a.default: expected a whole number, found \"b\"",
        ),
    ] {
        let (_directory, home) = home_with(&[
            ("provisioning/web/module.toml", &format!("{manifest}{text}")),
            ("provisioning/web/conf", "a\n${prot}\n"),
        ]);
        let error = Modules::load(&home).unwrap_err().to_string();
        assert!(error.contains(&format!("module.toml: {expected}")), "{error}");
    }
}

/// Returns the order in which the modules `wanted` run. `requires` has each module's name and its
/// TOML requirements.
fn order(requires: &[(&str, &str)], wanted: &[&str]) -> Result<Vec<String>, String> {
    let directory = tempfile::tempdir().unwrap();
    let home = Home::new(directory.path());
    for (name, required) in requires {
        let path = home.modules_directory().join("provisioning").join(name).join("module.toml");
        create_directory(path.parent().unwrap()).unwrap();
        let text = format!("kind = \"provisioning\"\nname = \"{name}\"\nrequires = [{required}]");
        write_atomic(&path, text.as_bytes()).unwrap();
    }
    let modules = Modules::load(&home).unwrap();
    let wanted: Vec<String> = wanted.iter().map(|name| (*name).to_owned()).collect();
    let sorted = resolve_dependency_order(&modules, &wanted).map_err(|error| error.to_string())?;
    Ok(sorted.iter().map(|module| module.manifest.name.clone()).collect())
}

#[test]
fn modules_are_ordered_after_the_modules_that_they_require() {
    let tree = [("web", "\"tls\", \"base\""), ("tls", "\"base\""), ("base", "")];
    assert_eq!(order(&tree, &["web", "base"]).unwrap(), ["base", "tls", "web"]);
    assert_eq!(order(&tree, &["base", "web"]).unwrap(), ["base", "tls", "web"]);
    let circle = [("a", "\"b\""), ("b", "\"c\""), ("c", "\"b\"")];
    assert_eq!(
        order(&circle, &["a"]).unwrap_err(),
        "provisioning modules have a dependency cycle: b -> c -> b"
    );
    assert_eq!(
        order(&[("a", "\"headles\"")], &["a"]).unwrap_err(),
        "there is no provisioning module \"headles\" (required by a); did you mean headless?"
    );
}

#[test]
fn arbitrary_text_never_panics() {
    bolero::check!().with_iterations(2000).for_each(|bytes: &[u8]| {
        let text = String::from_utf8_lossy(bytes);
        for is_toml in [true, false] {
            let _ = manifest::parse::<ProvisioningManifest>(&text, is_toml, &LayerSource::Merged);
            let _ = manifest::parse::<ComputeTypeManifest>(&text, is_toml, &LayerSource::Merged);
        }
    });
}

fn files(content: Vec<u8>) -> Files {
    Files::from([
        ("module.toml".to_owned(), Cow::Borrowed(b"kind".as_slice())),
        ("inner/script.sh".to_owned(), Cow::Owned(content)),
    ])
}

#[test]
fn packed_module_unpacks_to_the_same_files() {
    let files = files(vec![0, 255, b'\n']);
    let packed = InlineModule::pack("provisioning", "./m", None, &files).unwrap();
    let text = serde_json::to_string(&packed).unwrap();
    let read: InlineModule = serde_json::from_str(&text).unwrap();
    assert_eq!(read.unpack().unwrap(), files);
}

#[test]
fn packed_module_that_was_altered_is_refused() {
    let packed = InlineModule::pack("provisioning", "./m", None, &files(vec![1])).unwrap();
    let mut other = packed.clone();
    other.files.insert("inner/script.sh".to_owned(), "AA==".to_owned());
    assert!(matches!(other.unpack(), Err(InlineModuleError::DigestMismatch { .. })));
    let mut climbing = packed.clone();
    climbing.files.insert("../x".to_owned(), "AA==".to_owned());
    assert_eq!(climbing.unpack(), Err(InlineModuleError::Damaged("../x".to_owned())));
    let mut garbled = packed;
    garbled.files.insert("x".to_owned(), "?".to_owned());
    assert_eq!(garbled.unpack(), Err(InlineModuleError::Damaged("x".to_owned())));
    let large = files(vec![0; INLINE_BYTES_MAX]);
    assert!(InlineModule::pack("provisioning", "./m", None, &large).is_err());
}
