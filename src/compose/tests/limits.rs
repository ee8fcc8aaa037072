//! Tests that input past a limit is rejected with a message that names that limit.

use std::fmt::Write as _;

use crate::tests::project::{Project, accept};

/// Returns the only error of the project that consists of `files`.
fn only_error(files: &[(&str, &str)]) -> String {
    let errors = Project::new(files).read().errors;
    assert_eq!(errors.len(), 1, "{errors:?}");
    errors[0].to_string()
}

#[test]
fn service_has_at_most_a_thousand_replicas() {
    accept("services: {web: {image: x, scale: 1000}}");
    for count in ["1001", "4000000000", "99999999999999999999", "-1"] {
        for key in [format!("scale: {count}"), format!("deploy: {{replicas: {count}}}")] {
            let text = format!("services: {{web: {{image: x, {key}}}}}");
            let error = only_error(&[("compose.yaml", &text)]);
            assert!(error.contains("a number of replicas from 0 to 1000"), "{key}: {error}");
        }
    }
}

#[test]
fn app_has_at_most_ten_thousand_replicas() {
    let mut text = "services:\n".to_owned();
    for number in 0..10 {
        writeln!(text, "  s{number}: {{image: x, scale: 1000}}").unwrap();
    }
    accept(&text);

    text.push_str("  web: {image: x}");
    assert_eq!(
        only_error(&[("compose.yaml", &text)]),
        "compose.yaml:12: with web, the app has more than 10000 replicas in total. Lower \
         `replicas`, or split the app"
    );
}

#[test]
fn variable_that_doubles_itself_is_rejected_at_its_line() {
    let doubling = format!("A=xx\n{}", "A=$A$A\n".repeat(40));
    let compose = ("compose.yaml", "services: {web: {image: x, environment: [B=$A]}}");
    assert_eq!(
        only_error(&[compose, (".env", &doubling)]),
        ".env:24: the app's files, variables and copied values expand to more than 32 MiB of \
         text. Look for a variable that repeats itself, and mount large values as files"
    );

    let compose = ("compose.yaml", "services: {web: {image: x, env_file: web.env}}");
    assert!(only_error(&[compose, ("web.env", &doubling)]).contains("32 MiB"));
}

#[test]
fn every_way_to_repeat_a_large_value_is_bounded() {
    let large = "x".repeat(1 << 20);
    let variables = format!("A={large}");
    let repeat = |line: &str| -> String {
        (0..40).map(|number| line.replace('#', &number.to_string())).collect()
    };
    let config = "configs: {c: {content: $A}}\nservices:\n";

    for text in [
        format!("services: {{web: {{image: x, command: '{}'}}}}", repeat("$A")),
        format!("services: {{web: {{image: x, command: '{}'}}}}", repeat("${A:+b}")),
        format!("name: {}\nservices: {{web: {{image: x}}}}", repeat("$A")),
        format!("services:\n{}", repeat("  s#: {image: x, environment: [A]}\n")),
        format!("services: {{web: {{image: x, env_file: [{}]}}}}", repeat(".env, ")),
        format!("services:\n  a: {{image: x, command: $A}}\n{}", repeat("  s#: {extends: a}\n")),
        format!("include: [{}]", repeat("other.yaml, ")),
        format!("{config}  a: {{image: x, configs: [{}]}}", repeat("{source: c, target: /#}, ")),
        format!(
            "{config}  a: {{image: x, configs: [c]}}\n{}",
            repeat("  s#: {image: x, volumes_from: [a]}\n")
        ),
    ] {
        let other = ("other.yaml", "services: {web: {image: x}}");
        let error = only_error(&[("compose.yaml", &text), (".env", &variables), other]);
        assert!(error.contains("more than 32 MiB of text"), "{text}: {error}");
    }
}

/// Counting the lines anew for each variable would take this test many minutes.
#[test]
fn long_environment_file_is_read_in_one_pass() {
    let variables = "A=1\n".repeat(300_000) + "B=${";
    let error =
        only_error(&[("compose.yaml", "services: {web: {image: x}}"), (".env", &variables)]);
    assert!(error.starts_with(".env:300001: "), "{error}");
}

#[test]
fn error_names_the_limit_that_was_exceeded() {
    let nested = format!("x-a: {}{}", "${A:-".repeat(17), "}".repeat(17));
    let repeated = format!("x-a: &a {}\nx-b: [{}]", "a".repeat(100_000), "*a, ".repeat(50));
    let mut chain = "  s33: {image: x}\n".to_owned();
    for number in 0..33 {
        writeln!(chain, "  s{number}: {{extends: s{}}}", number + 1).unwrap();
    }

    for (rest, expected) in [
        (nested, "nested deeper than 16 levels"),
        (repeated, "repeat more than 4 MiB of text"),
        (chain, "a chain of `extends` is longer than 32 links"),
    ] {
        let text = format!("services:\n  web: {{image: x}}\n{rest}");
        let error = only_error(&[("compose.yaml", &text)]);
        assert!(error.contains(expected), "{error}");
    }
}
