//! Parses YAML within limits, and says in plain words what is wrong with a text. The parser's own messages are meant for developers.
use serde_json::Value;
use serde_saphyr::budget::BudgetBreach;
use serde_saphyr::granit_parser::ErrorKind;
use serde_saphyr::{Error, ExternalMessageSource};

use super::{CUT, MAX_DEPTH, SEVERAL, is_deeper, is_twice, too_deep, unfilled};

/// Maximum number of YAML nodes in a document. The largest JSON document has about as many.
const MAX_NODES: usize = 1_000_000;
/// Maximum number of documents in a text, including empty ones. It is far above the resources of a changeset, so that limit applies first.
const MAX_DOCUMENTS: usize = 20_000;

fn options() -> serde_saphyr::Options {
    serde_saphyr::options! {
        budget: serde_saphyr::budget! {
            max_depth: MAX_DEPTH,
            flow_nesting_limit: MAX_DEPTH,
            max_documents: MAX_DOCUMENTS,
            max_nodes: MAX_NODES,
            max_events: 2 * MAX_NODES,
            max_anchors: 100,
            max_aliases: 1_000,
            max_recorded_anchor_events: 100_000,
        },
        alias_limits: serde_saphyr::alias_limits! { max_replay_stack_depth: 4 },
        // Do not quote the text around an error, because it could contain a secret.
        with_snippet: false,
    }
}

/// Parses a single YAML document. An empty text gives `null`.
///
/// # Errors
/// A message that says what is wrong, and where.
pub fn from_yaml(text: &str) -> Result<Value, String> {
    let value = serde_saphyr::from_str_with_options::<Option<Value>>(text, options()).map_err(|error| reason(text, &error))?;
    checked(value.unwrap_or_default()).and_then(|value| without_pasted_marks(text, value))
}

/// Parses any number of YAML documents, separated by `---` lines. Empty documents are left out.
///
/// # Errors
/// A message that says what is wrong with one of the documents, and where.
pub fn all_from_yaml(text: &str) -> Result<Vec<Value>, String> {
    let values = serde_saphyr::from_multiple_with_options::<Value>(text, options()).map_err(|error| reason(text, &error))?;
    values
        .into_iter()
        .map(|value| without_pasted_marks(text, checked(value)?))
        .collect()
}

/// Rejects a document that has a no-break space after a key's colon. YAML parses such a document as one string instead of a map.
fn without_pasted_marks(text: &str, value: Value) -> Result<Value, String> {
    match value.is_string().then(|| pasted_mark(text)).flatten() {
        Some(why) => Err(why),
        None => Ok(value),
    }
}

/// Returns a message about the first copy-and-paste artifact in `text`: a Markdown code fence, or a no-break space where YAML needs a
/// normal space.
fn pasted_mark(text: &str) -> Option<String> {
    text.lines().zip(1..).find_map(|(line, number)| {
        let rest = line.trim_start_matches([' ', '-']);
        let after_key = rest.split_once(':').is_some_and(|(_, value)| value.starts_with('\u{a0}'));
        if line.starts_with("```") {
            Some(format!(
                "line {number} is a fence of Markdown: remove the lines that begin with ```"
            ))
        } else {
            (after_key || rest.starts_with('\u{a0}'))
                .then(|| format!("line {number} has a no-break space (U+00A0): replace it with a space"))
        }
    })
}

/// Checks the depth of the parsed value, because aliases can nest deeper than the text does.
fn checked(value: Value) -> Result<Value, String> {
    match is_deeper(&value, MAX_DEPTH) {
        true => Err(too_deep(MAX_DEPTH)),
        false => Ok(value),
    }
}

/// Whether a text that is not JSON was probably meant as YAML: it begins with `---`, a key without braces, or a list item.
pub fn looks_like_yaml(text: &str) -> bool {
    let is_key = |line: &str| {
        line.split_once(':').is_some_and(|(key, rest)| {
            let is_name = |byte: u8| byte.is_ascii_alphanumeric() || b"_-./\"'".contains(&byte);
            !key.is_empty() && key.bytes().all(is_name) && (rest.is_empty() || rest.starts_with(' '))
        })
    };
    let mut lines = text
        .lines()
        .map(str::trim)
        .filter(|line| !line.is_empty() && !line.starts_with('#'));
    lines
        .next()
        .is_some_and(|line| line.starts_with("---") || line.starts_with("- ") || is_key(line))
}

fn reason(text: &str, error: &Error) -> String {
    let error = error.without_snippet();
    let what = what(error);
    let Some(at) = error.location().filter(|at| at.line() > 0) else {
        return what;
    };
    let line = usize::try_from(at.line()).unwrap_or(usize::MAX);
    if let Some(reason) = unfilled(text, line).or_else(|| pasted_mark(text)) {
        return reason;
    }
    // `[::]` without quotes begins a list in YAML.
    let is_address = |line: &str| line.contains(": [") && line.contains("]:");
    let hint = match text.lines().nth(line - 1).is_some_and(is_address) {
        true => "; an address such as \"[::]:5682\" needs quotes",
        false => "",
    };
    format!("{what} at line {line} column {}{hint}", at.column())
}

fn what(error: &Error) -> String {
    let aliases = "its aliases expand to too much data";
    let what = match error {
        Error::AliasError { error, .. } | Error::WithSnippet { error, .. } => return what(error),
        Error::DuplicateMappingKey { key: Some(key), .. } => return is_twice(key),
        Error::DuplicateMappingKey { key: None, .. } => "a key is there twice",
        Error::ExternalMessage { source, .. } => match &**source {
            ExternalMessageSource::Parser(error) if *error.kind() == ErrorKind::RecursionLimitExceeded => return too_deep(MAX_DEPTH),
            ExternalMessageSource::Parser(error) => syntax(error.kind()),
            _ => UNKNOWN,
        },
        Error::Message { msg, .. } if msg.contains("recursion limit") => return too_deep(MAX_DEPTH),
        Error::Eof { .. } => CUT,
        Error::MultipleDocuments { .. } => SEVERAL,
        Error::Unexpected { .. } => "a key must be a text, not a list or a group of keys",
        Error::UnknownAnchor { .. } => "a text that begins with `*` must be in quotes",
        Error::UnsupportedTag { .. } | Error::TaggedScalarCannotDeserializeIntoString { .. } => {
            "a text that begins with `!` must be in quotes"
        }
        Error::MergeValueNotMapOrSeqOfMaps { .. } => "`<<` must have a group of keys",
        Error::AliasReplayCounterOverflow { .. }
        | Error::AliasReplayLimitExceeded { .. }
        | Error::AliasExpansionLimitExceeded { .. }
        | Error::AliasReplayStackDepthExceeded { .. } => aliases,
        Error::Budget { breach, .. } => match breach {
            BudgetBreach::Depth { .. } => return too_deep(MAX_DEPTH),
            BudgetBreach::Nodes { .. } | BudgetBreach::Events { .. } => return format!("more than {MAX_NODES} values"),
            BudgetBreach::Documents { .. } => return format!("more than {MAX_DOCUMENTS} documents"),
            BudgetBreach::Anchors { .. } | BudgetBreach::Aliases { .. } | BudgetBreach::AliasAnchorRatio { .. } => {
                "too many anchors and aliases"
            }
            BudgetBreach::RecordedAnchorEvents { .. } | BudgetBreach::RecordedAnchorBytes { .. } => aliases,
            BudgetBreach::MergeKeys { .. } => "too many merge keys",
            BudgetBreach::SequenceUnbalanced => BRACKET,
            _ => "larger than a document may be",
        },
        _ => UNKNOWN,
    };
    what.to_owned()
}

const UNKNOWN: &str = "there is a YAML syntax error";
const BRACKET: &str = "a bracket is closed that was not opened";

/// The message for a syntax error.
fn syntax(kind: &ErrorKind) -> &'static str {
    use ErrorKind as K;
    match kind {
        K::MappingValueNotAllowed | K::MappingKeyNotAllowed | K::InvalidColonPlacement => {
            "there is a colon where no key can be: the line is indented too far, or it is part of a text that needs quotes"
        }
        K::ExpectedBlockMappingKey
        | K::ExpectedBlockSequenceEntry
        | K::BlockSequenceEntryNotAllowed
        | K::InvalidIndentation
        | K::InvalidBlockScalarIndent
        | K::InvalidFlowScalarIndent => "this line is not indented like those that it belongs to",
        K::ExpectedDocumentStart => {
            "the document ends before this line, which is indented less than the first one, or belongs to another document"
        }
        K::SimpleKeyExpected | K::InvalidSimpleKey => "this is not `key: value`: the colon is missing, or the space after it",
        K::TabNotAllowed | K::TabInBlockIndentation | K::TabInIndentation | K::TabAtBlockScalarStart | K::TabInPlainScalar => {
            "there is a tab: YAML is indented with spaces"
        }
        K::UnexpectedEofFlowSequence
        | K::UnexpectedEofFlowMapping
        | K::UnexpectedEofImplicitFlowMapping
        | K::ExpectedFlowMappingSeparator
        | K::ExpectedFlowSequenceSeparator
        | K::UnclosedFlowCollection { .. } => "a bracket is not closed, or a comma is missing in it",
        K::MisplacedFlowCollectionEnd | K::MismatchedFlowCollectionEnd { .. } => BRACKET,
        K::UnexpectedEof | K::UnexpectedEofBlockMapping | K::UnexpectedEofBlockSequence => CUT,
        K::UnclosedQuotedScalar | K::DocumentIndicatorInQuotedScalar | K::InvalidQuotedScalarIndent => "a quote is not closed",
        K::InvalidTrailingSingleQuotedScalar | K::InvalidTrailingDoubleQuotedScalar => "there is text after the closing quote",
        K::UnknownQuotedScalarEscape
        | K::InvalidQuotedScalarHexEscape
        | K::InvalidLowSurrogateHexEscape
        | K::InvalidLowSurrogate
        | K::MissingLowSurrogate
        | K::UnpairedLowSurrogate
        | K::InvalidUnicodeEscape => "the character after a backslash cannot be escaped: double the backslash, or use single quotes",
        K::UnexpectedCharacter { character } if character.is_control() => "there is an invisible control character here: remove it",
        K::UnexpectedCharacter { .. } | K::MissingAnchorOrAliasName | K::UnknownAnchor | K::PlainScalarStartsWithDashFlowIndicator => {
            "a text that begins with this character must be in quotes"
        }
        K::CommentNotSeparated | K::CommentInterceptedScalar => "a comment is not allowed here",
        K::MultipleDocumentsUnsupported => SEVERAL,
        _ => UNKNOWN,
    }
}

#[cfg(test)]
mod pasted {
    #[test]
    fn markdown_fence_or_no_break_space_is_named_in_the_error() {
        for (text, says) in [
            ("```yaml\ntype: Mesh\n```\n", "line 1 is a fence of Markdown"),
            ("type: Mesh\nname:\u{a0}default\nlabels: {}\n", "line 2 has a no-break space"),
            ("type:\u{a0}Mesh\n", "line 1 has a no-break space"),
        ] {
            for why in [super::from_yaml(text).unwrap_err(), super::all_from_yaml(text).unwrap_err()] {
                assert!(why.starts_with(says), "{why}");
            }
        }
        assert!(super::from_yaml("note: a:\u{a0}b\n").is_ok());
    }
}
