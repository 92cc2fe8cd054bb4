//! Shows how two states of a resource differ, as YAML with `-` and `+`. The content of secrets is not shown.
use serde_json::Value;
use similar::{ChangeTag, TextDiff};
use ursa_ctl_client::error::Result;

use crate::resource::yaml;
use crate::terminal::{Colour, Paint, safe};

/// Lines of context around a change.
const CONTEXT_LINES: usize = 3;

/// Returns the diff of two states, which is empty if they are equal. Pass `None` for a state in which the resource does not exist.
pub(crate) fn lines(before: Option<&Value>, after: Option<&Value>, paint: Paint) -> Result<String> {
    let text = |side: Option<&Value>, other: Option<&Value>| {
        side.map_or(Ok(String::new()), |side| yaml(&masked(side, other, side_name(other.is_some()))))
    };
    let (before_text, after_text) = (text(before, None)?, text(after, before)?);
    let diff = TextDiff::from_lines(&before_text, &after_text);
    let mut shown = String::new();
    for (number, group) in diff.grouped_ops(CONTEXT_LINES).iter().enumerate() {
        if number > 0 {
            shown += &paint.paint(Colour::Faint, "  ...");
            shown.push('\n');
        }
        for change in group.iter().flat_map(|op| diff.iter_changes(op)) {
            let line = safe(change.value().trim_end_matches('\n'));
            shown += &match change.tag() {
                ChangeTag::Delete => paint.paint(Colour::Red, &format!("- {line}")),
                ChangeTag::Insert => paint.paint(Colour::Green, &format!("+ {line}")),
                ChangeTag::Equal => format!("  {line}"),
            };
            shown.push('\n');
        }
    }
    Ok(shown)
}

fn side_name(is_new: bool) -> &'static str {
    if is_new { "*** (another one)" } else { "***" }
}

/// Masks the data of a secret. The masked value shows only whether the data has changed.
fn masked(resource: &Value, before: Option<&Value>, other: &str) -> Value {
    let mut resource = resource.clone();
    let is_secret = matches!(resource["type"].as_str(), Some("Secret" | "GlobalSecret"));
    if is_secret && let Some(data) = resource.get_mut("data") {
        let same = before.is_none_or(|before| before.get("data") == Some(data));
        *data = if same { "***" } else { other }.into();
    }
    resource
}

#[cfg(test)]
mod tests {
    use serde_json::json;

    use super::*;

    #[test]
    fn diff_shows_only_changed_lines() {
        let before = json!({"type": "T", "name": "x", "spec": {"a": 1, "b": 2}});
        let after = json!({"type": "T", "name": "x", "spec": {"a": 1, "b": "\u{1b}[2J"}});
        assert_eq!(lines(Some(&before), Some(&before), Paint(false)).unwrap(), "");
        let shown = lines(Some(&before), Some(&after), Paint(false)).unwrap();
        assert!(
            shown.contains("-   b: 2\n") && shown.contains("+   b: ") && !shown.contains('\u{1b}'),
            "{shown}"
        );
        assert!(lines(None, Some(&after), Paint(true)).unwrap().contains("\x1b[32m+ type: T"));
    }

    #[test]
    fn diff_hides_secret_data() {
        let secret = |data: &str| json!({"type": "Secret", "name": "x", "data": data});
        let shown = lines(Some(&secret("b25l")), Some(&secret("dHdv")), Paint(false)).unwrap();
        assert!(
            shown.contains("- data:") && shown.contains("+ data:") && !shown.contains("b25l") && !shown.contains("dHdv"),
            "{shown}"
        );
        assert_eq!(lines(Some(&secret("a")), Some(&secret("a")), Paint(false)).unwrap(), "");
    }
}
