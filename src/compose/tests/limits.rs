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
