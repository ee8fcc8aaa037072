//! Variables of provisioning modules. A manifest declares them with a type, the configuration sets
//! them, and scripts and templates use them. In a template, `${name}` stands for a variable's
//! value, and `$${` for `${`.

use std::collections::BTreeMap;

use serde::de::{self, MapAccess, SeqAccess, Visitor};
use serde::{Deserialize, Deserializer, Serialize};
use serde_json::{Map, Value};

/// The maximum length of a variable's value as text, in bytes.
const VALUE_LENGTH_MAX: usize = 64 * 1024;

/// Environment variables that change how a shell behaves, and that no module may therefore declare.
const RESERVED: [&str; 8] = ["PATH", "IFS", "HOME", "ENV", "SHELL", "PWD", "LC_ALL", "BASH_ENV"];

/// The configured values of variables, keyed by module name and then by variable name.
pub(crate) type VariableValues = BTreeMap<String, Map<String, Value>>;

/// The type of the values that a module variable accepts.
#[derive(Debug, Clone, Copy, PartialEq, Eq, Default, Serialize, Deserialize)]
#[serde(rename_all = "snake_case")]
pub enum VariableType {
    /// A string.
    #[default]
    Text,
    /// A signed 64-bit integer.
    Integer,
    /// Either `true` or `false`.
    Boolean,
    /// A list of strings. Scripts receive them as one string, joined by the variable's `separator`.
    List,
    /// A list in which each string is a port, such as `80`, or a range, such as `8000-8010`.
    Ports,
}

/// The declaration of a module variable. In a manifest, a bare value declares both the type and the
/// default.
#[derive(Debug, Clone, PartialEq, Serialize)]
pub struct Variable {
    /// The type that a value must have.
    #[serde(rename = "type")]
    pub kind: VariableType,
    /// The default value. If it is `None`, users must set the variable.
    #[serde(skip_serializing_if = "Option::is_none")]
    pub default: Option<Value>,
    /// An explanation of the variable for users. It may be empty.
    #[serde(skip_serializing_if = "String::is_empty")]
    pub description: String,
    /// The allowed values of a string or of a list's items. If it is empty, any string is allowed.
    #[serde(skip_serializing_if = "Vec::is_empty")]
    pub choices: Vec<String>,
    /// The smallest allowed value of an integer, or `None` for no limit.
    #[serde(skip_serializing_if = "Option::is_none")]
    pub min: Option<i64>,
    /// The largest allowed value of an integer, or `None` for no limit.
    #[serde(skip_serializing_if = "Option::is_none")]
    pub max: Option<i64>,
    /// The string that joins the items of a list. The default is a space.
    pub separator: String,
}

/// The long form of a [`Variable`] in a manifest: a table instead of a bare default value.
#[derive(Deserialize)]
#[serde(deny_unknown_fields)]
struct VariableDeclaration {
    #[serde(rename = "type")]
    kind: VariableType,
    #[serde(default)]
    default: Option<Value>,
    #[serde(default)]
    description: String,
    #[serde(default)]
    choices: Vec<String>,
    #[serde(default)]
    min: Option<i64>,
    #[serde(default)]
    max: Option<i64>,
    #[serde(default = "default_separator")]
    separator: String,
}

fn default_separator() -> String {
    " ".to_owned()
}

/// The reason why a value cannot be used for a [`Variable`].
#[derive(Debug, Clone, PartialEq, Eq, thiserror::Error)]
pub enum VariableError {
    /// The module does not declare a variable of this name.
    #[error("no such variable")]
    Undeclared,
    /// The variable has neither a configured value nor a default.
    #[error("it has no default and must be set")]
    Unset,
    /// The value does not have the declared type.
    #[error("expected {}, found {found}", expected.description())]
    WrongType {
        /// The type that the manifest declares.
        expected: VariableType,
        /// The rejected value.
        found: Value,
    },
    /// An integer is outside the declared range.
    #[error("expected a number from {min} to {max}, found {found}")]
    OutOfRange {
        /// The smallest allowed value.
        min: i64,
        /// The largest allowed value.
        max: i64,
        /// The rejected value.
        found: i64,
    },
    /// A string is not among the declared choices.
    #[error("{found:?} is not one of {}", choices.join(", "))]
    NotAChoice {
        /// The strings that the manifest allows.
        choices: Vec<String>,
        /// The rejected string.
        found: String,
    },
    /// An item of a list of ports is neither a port nor a range of ports.
    #[error("{0:?} is not a port from 1 to 65535, or a range such as \"8000-8010\"")]
    NotAPort(String),
    /// The value cannot be passed in an environment variable, because it is too long or contains a
    /// NUL byte.
    #[error("expected at most {VALUE_LENGTH_MAX} bytes and no NUL")]
    UnfitForEnvironment,
}

impl VariableType {
    fn description(self) -> &'static str {
        match self {
            Self::Text => "a string",
            Self::Boolean => "true or false",
            Self::Integer => "a whole number",
            Self::List | Self::Ports => "a list of strings",
        }
    }
}

impl Variable {
    fn with_default(kind: VariableType, default: impl Into<Value>) -> Self {
        Self {
            kind,
            default: Some(default.into()),
            description: String::new(),
            choices: Vec::new(),
            min: None,
            max: None,
            separator: default_separator(),
        }
    }

    /// Returns the reason why `value` does not fit this declaration, or `None` if it is valid.
    pub fn validation_error(&self, value: &Value) -> Option<VariableError> {
        self.text_of(value).err()
    }

    /// Returns the string that scripts get, from `given` or else from the default.
    ///
    /// # Errors
    ///
    /// Fails if there is no value, or if the value does not fit the declaration.
    pub fn resolve_to_string(&self, given: Option<&Value>) -> Result<String, VariableError> {
        let value = given.filter(|value| !value.is_null()).or(self.default.as_ref());
        self.text_of(value.ok_or(VariableError::Unset)?)
    }

    /// Checks `value` against this declaration, and converts it to the string that scripts receive.
    fn text_of(&self, value: &Value) -> Result<String, VariableError> {
        let wrong_type = || VariableError::WrongType { expected: self.kind, found: value.clone() };
        let text = match self.kind {
            VariableType::Text => {
                let text = value.as_str().ok_or_else(wrong_type)?;
                self.check_choice(text)?;
                text.to_owned()
            }
            VariableType::Boolean => value.as_bool().ok_or_else(wrong_type)?.to_string(),
            VariableType::Integer => {
                let number = value.as_i64().ok_or_else(wrong_type)?;
                let min = self.min.unwrap_or(i64::MIN);
                let max = self.max.unwrap_or(i64::MAX);
                if !(min..=max).contains(&number) {
                    return Err(VariableError::OutOfRange { min, max, found: number });
                }
                number.to_string()
            }
            VariableType::List | VariableType::Ports => {
                let items = value.as_array().ok_or_else(wrong_type)?;
                let texts: Option<Vec<&str>> = items.iter().map(Value::as_str).collect();
                let texts = texts.ok_or_else(wrong_type)?;
                for text in &texts {
                    self.check_choice(text)?;
                    if self.kind == VariableType::Ports && !is_port_or_range(text) {
                        return Err(VariableError::NotAPort((*text).to_owned()));
                    }
                }
                texts.join(&self.separator)
            }
        };

        if text.contains('\0') || text.len() > VALUE_LENGTH_MAX {
            return Err(VariableError::UnfitForEnvironment);
        }
        Ok(text)
    }

    fn check_choice(&self, text: &str) -> Result<(), VariableError> {
        if self.choices.is_empty() || self.choices.iter().any(|choice| choice == text) {
            return Ok(());
        }
        Err(VariableError::NotAChoice { choices: self.choices.clone(), found: text.to_owned() })
    }
}

fn is_port_or_range(text: &str) -> bool {
    // nftables reads a number with a leading zero as octal.
    let port = |digits: &str| {
        let is_decimal = digits.starts_with(|first| matches!(first, '1'..='9'));
        if is_decimal { digits.parse::<u16>().ok() } else { None }
    };
    let (first, last) = text.split_once('-').unwrap_or((text, text));
    matches!((port(first), port(last)), (Some(first), Some(last)) if first <= last)
}

/// Returns whether a module may declare a variable called `name`. It must be a valid shell variable
/// name that is not reserved for the shell, the dynamic loader or raptor.
pub(crate) fn is_valid_name(name: &str) -> bool {
    let is_allowed = |byte: u8| byte.is_ascii_alphanumeric() || byte == b'_';
    name.len() <= 64
        && name.bytes().all(is_allowed)
        && name.starts_with(|first: char| first.is_ascii_alphabetic() || first == '_')
        && !name.starts_with("RAPTOR_")
        && !name.starts_with("LD_")
        && !RESERVED.contains(&name)
}

impl<'de> Deserialize<'de> for Variable {
    fn deserialize<D: Deserializer<'de>>(deserializer: D) -> Result<Self, D::Error> {
        deserializer.deserialize_any(VariableVisitor)
    }
}

struct VariableVisitor;

impl<'de> Visitor<'de> for VariableVisitor {
    type Value = Variable;

    fn expecting(&self, formatter: &mut std::fmt::Formatter<'_>) -> std::fmt::Result {
        formatter
            .write_str("a default, or { type = \"...\", default = ..., description = \"...\" }")
    }

    fn visit_str<E: de::Error>(self, text: &str) -> Result<Variable, E> {
        Ok(Variable::with_default(VariableType::Text, text))
    }

    fn visit_i64<E: de::Error>(self, number: i64) -> Result<Variable, E> {
        Ok(Variable::with_default(VariableType::Integer, number))
    }

    fn visit_u64<E: de::Error>(self, number: u64) -> Result<Variable, E> {
        Ok(Variable::with_default(VariableType::Integer, number))
    }

    fn visit_bool<E: de::Error>(self, flag: bool) -> Result<Variable, E> {
        Ok(Variable::with_default(VariableType::Boolean, flag))
    }

    fn visit_seq<A: SeqAccess<'de>>(self, items: A) -> Result<Variable, A::Error> {
        let items = Vec::<String>::deserialize(de::value::SeqAccessDeserializer::new(items))?;
        Ok(Variable::with_default(VariableType::List, items))
    }

    fn visit_map<A: MapAccess<'de>>(self, map: A) -> Result<Variable, A::Error> {
        let declaration =
            VariableDeclaration::deserialize(de::value::MapAccessDeserializer::new(map))?;
        let VariableDeclaration { kind, default, description, choices, min, max, separator } =
            declaration;
        Ok(Variable { kind, default, description, choices, min, max, separator })
    }
}

/// A malformed placeholder or an unknown variable in a template.
#[derive(Debug, Clone, PartialEq, Eq, thiserror::Error)]
#[error("line {line}: {what}")]
pub struct TemplateError {
    /// The line number in the template, starting at 1.
    pub line: usize,
    /// The message that tells the user what is wrong.
    pub what: String,
}

/// Replaces every `${name}` in `text` with its entry in `values`. Placeholders inside a value are
/// not expanded.
///
/// # Errors
///
/// Fails if a placeholder is malformed, or names a variable that is not in `values`.
pub(crate) fn render_template(
    text: &str,
    values: &BTreeMap<String, String>,
) -> Result<String, TemplateError> {
    let mut filled = String::with_capacity(text.len());
    let mut rest = text;
    while let Some(offset) = rest.find("${") {
        let line = text[..text.len() - rest.len() + offset].matches('\n').count() + 1;
        let error_in_line = |what: String| TemplateError { line, what };
        if rest[..offset].ends_with('$') {
            filled.push_str(&rest[..offset - 1]);
            filled.push_str("${");
            rest = &rest[offset + 2..];
            continue;
        }
        filled.push_str(&rest[..offset]);
        let inner = &rest[offset + 2..];
        let name: String = inner
            .chars()
            .take_while(|character| character.is_ascii_alphanumeric() || *character == '_')
            .collect();
        if name.is_empty() || !inner[name.len()..].starts_with('}') {
            return Err(error_in_line("expected ${name}; for a literal ${ write $${".into()));
        }
        let value = values
            .get(&name)
            .ok_or_else(|| error_in_line(format!("there is no variable {name:?}")))?;
        filled.push_str(value);
        rest = &inner[name.len() + 1..];
    }
    filled.push_str(rest);
    Ok(filled)
}

#[cfg(test)]
mod tests {
    use serde_json::json;

    use super::*;

    fn variable(declared: Value) -> Variable {
        serde_json::from_value(declared).unwrap()
    }

    #[test]
    fn module_variable_values_are_converted_to_text_by_type() {
        for (declared, given, text) in [
            (json!("a"), Value::Null, "a"),
            (json!("a"), json!("b c"), "b c"),
            (json!(22), json!(2222), "2222"),
            (json!(true), json!(false), "false"),
            (json!(["a", "b"]), Value::Null, "a b"),
            (json!({"type": "list", "default": [], "separator": ", "}), json!(["1", "2"]), "1, 2"),
            (json!({"type": "text", "choices": ["x", "y"], "default": "x"}), json!("y"), "y"),
        ] {
            assert_eq!(variable(declared).resolve_to_string(Some(&given)).as_deref(), Ok(text));
        }
    }

    #[test]
    fn module_variable_with_an_invalid_value_is_refused() {
        let number = json!({"type": "integer", "min": 1, "max": 9});
        for (declared, given, expected) in [
            (json!("a"), json!(1), "expected a string, found 1"),
            (json!(1), json!("1"), "expected a whole number, found \"1\""),
            (json!(true), json!("yes"), "expected true or false"),
            (json!(["a"]), json!(["a", 1]), "expected a list of strings"),
            (number.clone(), json!(10), "expected a number from 1 to 9, found 10"),
            (number, Value::Null, "must be set"),
            (json!({"type": "text", "choices": ["x"]}), json!("y"), "\"y\" is not one of x"),
            (json!("a"), json!("\0"), "no NUL"),
        ] {
            let error = variable(declared).resolve_to_string(Some(&given)).unwrap_err().to_string();
            assert!(error.contains(expected), "{error}");
        }
        assert!(serde_json::from_value::<Variable>(json!({"type": "colour"})).is_err());
    }

    #[test]
    fn reserved_and_malformed_variable_names_are_refused() {
        assert!(["port", "_a1", "Z"].into_iter().all(is_valid_name));
        for name in ["", "1a", "a-b", "PATH", "LD_PRELOAD", "RAPTOR_ROOT", "a=b", "é"] {
            assert!(!is_valid_name(name), "{name}");
        }
    }

    fn filled(text: &str) -> Result<String, String> {
        let values = [("port", "22"), ("odd", "${port} $${")];
        let values = values.map(|(name, value)| (name.to_owned(), value.to_owned()));
        render_template(text, &values.into()).map_err(|error| error.to_string())
    }

    #[test]
    fn template_variables_are_replaced_and_dollar_signs_can_be_escaped() {
        assert_eq!(filled("Port ${port}\n${port}${port}").unwrap(), "Port 22\n2222");
        assert_eq!(filled("$${port} $port $1 ${odd}").unwrap(), "${port} $port $1 ${port} $${");
        assert_eq!(filled("").unwrap(), "");
    }

    #[test]
    fn template_error_names_its_line() {
        assert_eq!(filled("a\n${prot}").unwrap_err(), "line 2: there is no variable \"prot\"");
        for text in ["${", "${}", "${port", "${port:-1}", "é\n${a b}"] {
            assert!(filled(text).unwrap_err().contains("expected ${name}"), "{text}");
        }
    }

    #[test]
    fn arbitrary_text_never_panics() {
        bolero::check!().with_iterations(2000).for_each(|bytes: &[u8]| {
            let _ = filled(&String::from_utf8_lossy(bytes));
        });
    }
}
