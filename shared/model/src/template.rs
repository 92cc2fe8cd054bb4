//! Renders the templates of a MeshIdentity's SPIFFE IDs and a HostnameGenerator's host names. It supports a subset of Go's template syntax: `{{ .Name }}` and
//! `{{ label "key" }}`. Source: Kuma, `renderTemplate` in `pkg/core/resources/apis/meshidentity/api/v1alpha1/helpers.go` and `EvaluateTemplate` in
//! `pkg/core/resources/apis/hostnamegenerator/hostname/generator.go`.

use crate::read::nearest;

/// Longest template and longest result, in bytes; a SPIFFE id has at most 2048.
const MAX: usize = 4096;

/// Why a template cannot be rendered.
#[derive(Clone, Debug, PartialEq, Eq, thiserror::Error)]
pub enum Error {
    #[error("template {0:?} is not closed")]
    Open(String),
    #[error("template has no value {0:?}")]
    Unknown(String),
    #[error("label {0:?} is not set")]
    NoLabel(String),
    #[error("template is longer than {MAX} bytes")]
    TooLong,
}

/// Renders `template`. `value` looks up a variable by its name without the dot, and `label` looks up a label.
pub fn render(template: &str, value: impl Fn(&str) -> Option<String>, label: impl Fn(&str) -> Option<String>) -> Result<String, Error> {
    if template.len() > MAX {
        return Err(Error::TooLong);
    }
    let mut out = String::new();
    let mut rest = template;
    while let Some((before, after)) = rest.split_once("{{") {
        out.push_str(before);
        let (expression, tail) = after.split_once("}}").ok_or_else(|| Error::Open(template.to_owned()))?;
        let expression = expression.trim_matches('-').trim();
        if let Some(name) = expression.strip_prefix('.') {
            out.push_str(&value(name).ok_or_else(|| Error::Unknown(expression.to_owned()))?);
        } else if let Some(key) = expression.strip_prefix("label").map(str::trim).and_then(quoted) {
            out.push_str(&label(key).ok_or_else(|| Error::NoLabel(key.to_owned()))?);
        } else {
            return Err(Error::Unknown(expression.to_owned()));
        }
        if out.len() > MAX {
            return Err(Error::TooLong);
        }
        rest = tail;
    }
    out.push_str(rest);
    Ok(out)
}

/// Renders a template with `a` for every variable and label, to validate it. `known` lists the valid variables.
///
/// # Errors
/// The template is invalid. The error is a message for its author.
pub fn sample(template: &str, known: &[&str]) -> Result<String, String> {
    let a = || Some("a".to_owned());
    let rendered = render(template, |name| a().filter(|_| known.contains(&name)), |_| a());
    rendered.map_err(|why| {
        let Error::Unknown(expression) = &why else { return why.to_string() };
        let near = expression.strip_prefix('.').and_then(|name| nearest(name, known));
        if let Some(near) = near {
            return format!("{why}, did you mean {{{{ .{near} }}}}?");
        }
        let all: Vec<String> = known.iter().map(|name| format!("{{{{ .{name} }}}}")).collect();
        format!("{why}; there are {} and {{{{ label \"key\" }}}}", all.join(", "))
    })
}

fn quoted(text: &str) -> Option<&str> {
    text.strip_prefix('"').and_then(|t| t.strip_suffix('"'))
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn template_renders_variables_and_labels() {
        let value = |name: &str| (name == "Mesh").then(|| "default".to_owned());
        let label = |key: &str| (key == "team").then(|| "pay".to_owned());
        assert_eq!(
            render("{{ .Mesh }}.{{label \"team\"}}.local", value, label).unwrap(),
            "default.pay.local"
        );
        assert_eq!(render("plain", value, label).unwrap(), "plain");
        assert!(matches!(render("{{ .Zone }}", value, label), Err(Error::Unknown(_))));
        assert!(matches!(render("{{ label \"x\" }}", value, label), Err(Error::NoLabel(_))));
        assert!(matches!(render("{{ .Mesh", value, label), Err(Error::Open(_))));
        assert_eq!(render(&"x".repeat(MAX + 1), value, label), Err(Error::TooLong));
    }

    #[test]
    fn misspelt_variable_gets_a_suggestion() {
        let sample = |template: &str| sample(template, &["Workload", "Zone"]);
        assert_eq!(sample("/{{ .Workload }}/{{ label \"x\" }}").unwrap(), "/a/a");
        assert!(sample("/{{ .Worklaod }}").unwrap_err().ends_with("did you mean {{ .Workload }}?"));
        let all = "there are {{ .Workload }}, {{ .Zone }} and {{ label \"key\" }}";
        for unknown in ["{{ .Namespace }}", "{{ .Workload | lower }}", "{{ Workload }}", "{{ }}"] {
            assert!(sample(unknown).unwrap_err().ends_with(all), "{unknown}");
        }
    }
}
