//! Tests the error messages for common mistakes in documents. No message may contain phrases of a parser.
use super::*;
use serde_json::{Value, json};

/// Jargon from serde_json, the YAML parser and the format specifications. Error messages for users must not contain it.
const FOREIGN: [&str; 24] = [
    "expected",
    "trailing",
    "ident",
    "EOF",
    "eof",
    "scalar",
    "mapping",
    "sequence",
    "block",
    "flow",
    "node",
    "token",
    "parsing",
    "scanning",
    "context",
    "from_str",
    "Options",
    "Policy",
    "budget",
    "breach",
    "invalid",
    "indicator",
    "_",
    "{ ",
];

#[track_caller]
fn is_told(parsed: Result<Value, String>, text: &str, wanted: &str) {
    assert_eq!(mismatch(parsed, text, wanted), None);
}

/// Compares the result with the expected message, and returns the difference.
fn mismatch(parsed: Result<Value, String>, text: &str, wanted: &str) -> Option<String> {
    let Err(told) = parsed else {
        return Some(format!("{text:?} is read"));
    };
    if !told.contains(wanted) {
        return Some(format!("{text:?}: {told}"));
    }
    // Check only the text outside backticks. The text inside backticks is quoted from the user's document.
    let ours: String = told.split('`').step_by(2).collect();
    let foreign: Vec<_> = FOREIGN.iter().filter(|phrase| ours.contains(**phrase)).collect();
    (!foreign.is_empty()).then(|| format!("{text:?}: {foreign:?} in {told}"))
}

#[test]
fn json_syntax_errors_come_with_advice() {
    let cases = [
        ("", "it is empty"),
        (" \n", "it is empty"),
        ("type: Mesh\nname: m\n", "this looks like YAML"),
        ("---\ntype: Mesh\n", "this looks like YAML"),
        ("{'type': 'Mesh'}", "in double quotes, not in any others at line 1 column 2"),
        ("{\"type\": 'Mesh'}", "in double quotes, not in any others at line 1 column 10"),
        ("{“type”: 1}", "in double quotes, not in any others at line 1 column 2"),
        ("{type: \"Mesh\"}", "a key must be in double quotes at line 1 column 2"),
        ("{\"type\": Mesh}", "a text must be in double quotes"),
        ("{\"a\": True}", "a text must be in double quotes"),
        ("{\"a\": nil}", "a text must be in double quotes"),
        (
            "{\n  // a mesh\n  \"type\": \"Mesh\"}",
            "JSON has no comments: remove it at line 2 column 3",
        ),
        (
            "# a mesh\n{\"type\": \"Mesh\"}",
            "JSON has no comments: remove it at line 1 column 1",
        ),
        ("{\"a\": 1 /* one */}", "JSON has no comments"),
        ("{\"a\": 1}\n{\"a\": 2}", "there is more than one document in it at line 2 column 1"),
        ("{\"a\": 1} x", "there is text after the end of the document"),
        ("{\"a\": 1}}", "there is text after the end of the document"),
        ("{\"a\": 1,}", "a comma before the closing bracket"),
        ("[1, 2,]", "a comma before the closing bracket"),
        ("{\n\"a\": 1,,}", "something is missing before this character at line 2 column 8"),
        ("{\"a\" 1}", "a colon is missing after the key"),
        ("{\"a\": 1 \"b\": 2}", "a comma or a closing bracket is missing"),
        ("{\"a\": [1,", "it ends before it is complete at line 1 column 9"),
        (
            "{\"a\": \"x\ny\"}",
            "a string contains a line break or a tab, which JSON does not allow at line 1",
        ),
        ("{\"a\": \"C:\\dir\"}", "double the backslash"),
        ("{\"a\": 007}", "this is not a valid number in JSON"),
        ("{\"a\": {\"b\": 1, \"b\": 2}}", "the key `b` is there twice at line 1 column"),
        (
            "{\"port\": {{ .Values.port }}}",
            "`{{ .Values.port }}` in line 1 is part of a template that was not filled in",
        ),
        ("{\n\"port\": ${PORT}\n}", "`${PORT}` in line 2 is part of a template"),
    ];
    let wrong: Vec<_> = cases
        .iter()
        .filter_map(|(text, wanted)| mismatch(from_json(text), text, wanted))
        .collect();
    assert!(wrong.is_empty(), "{wrong:#?}");
    let deep = "[".repeat(1000);
    is_told(from_json(&deep), &deep, "nested deeper than 64 levels");
    let deep = format!("{}{}", "[".repeat(MAX_DEPTH + 1), "]".repeat(MAX_DEPTH + 1));
    is_told(from_json(&deep), &deep, "nested deeper than 64 levels");
    assert!(from_json(&deep[1..deep.len() - 1]).is_ok());
    assert_eq!(
        from_json(r#"{"a": "{{ x }}", "b": "${y}"}"#),
        Ok(json!({"a": "{{ x }}", "b": "${y}"}))
    );
}

#[test]
fn yaml_syntax_errors_come_with_advice() {
    let indented = "not indented like those that it belongs to";
    let cases = [
        ("---\na: 1\n---\nb: 2\n", "there is more than one document in it"),
        ("{\"a\": 1}\n{\"a\": 2}\n", "belongs to another document at line 2"),
        ("  a: 1\nb: 2\n", "indented less than the first one"),
        ("name: {{ .Values.name }}\n", "`{{ .Values.name }}` in line 1 is part of a template"),
        ("a: 1\nport: {{port}}\n", "`{{port}}` in line 2 is part of a template"),
        (
            "{{- if .Values.on }}\na: 1\n{{- end }}\n",
            "`{{- if .Values.on }}` in line 1 is part",
        ),
        ("{{ if .on }}\na: 1\n", "`{{ if .on }}` in line 1 is part"),
        ("a: {b: <%= b %>, c: [}", "`<%= b %>` in line 1 is part of a template"),
        ("a:\n  b: 1\n c: 2\n", indented),
        ("a:\n  - b\n - c\n", indented),
        ("type: Mesh\n name: m\n", "there is a colon where no key can be"),
        ("url: a: b\n", "part of a text that needs quotes at line 1 column 7"),
        ("a: 1\nb\nc: 2\n", "this is not `key: value`"),
        ("a:\n\tb: 1\n", "there is a tab: YAML is indented with spaces at line 2"),
        ("a: [1,\n b: {", "a bracket is not closed"),
        ("a: [1, 2\nb: 3\n", "at line "),
        ("a: 1]\nb: ]\n", "a bracket is closed that was not opened"),
        ("a: 'x\nb: 1\n", "a quote is not closed at line 1 column 4"),
        ("a: \"x\" y\n", "there is text after the closing quote"),
        ("a: \"C:\\dir\"\n", "double the backslash"),
        ("a: @x\n", "must be in quotes at line 1"),
        ("a: *\n", "must be in quotes at line 1"),
        ("a: *x\n", "a text that begins with `*` must be in quotes at line 1"),
        ("a: 1\na: 2\n", "the key `a` is there twice at line 2 column 1"),
        ("[a, b]: 1\n", "a key must be a text"),
        ("a: [::]:5682\n", "an address such as \"[::]:5682\" needs quotes"),
    ];
    let wrong: Vec<_> = cases
        .iter()
        .filter_map(|(text, wanted)| mismatch(from_yaml(text), text, wanted))
        .collect();
    assert!(wrong.is_empty(), "{wrong:#?}");
    // A placeholder in quotes is ordinary text, so it does not explain a mistake in the next line.
    is_told(from_yaml("a: '{{ x }}'\nb: 'x\n"), "quoted", "is not closed");
    for (text, value) in [
        ("", Value::Null),
        ("# nothing\n", Value::Null),
        ("a: '{{ x }}'\n", json!({"a": "{{ x }}"})),
    ] {
        assert_eq!(from_yaml(text), Ok(value), "{text}");
    }
}

#[test]
fn hostile_yaml_is_refused() {
    let deep = format!("a: 1\nb: {}{}", "[".repeat(80), "]".repeat(80));
    is_told(from_yaml(&deep), &deep, "nested deeper than 64 levels at line 2");
    is_told(from_yaml(&"[".repeat(10_000)), "brackets", "nested deeper than 64 levels");
    let mut chain = String::from("a0: &a0 x\n");
    for i in 1..20 {
        chain.push_str(&format!("a{i}: &a{i} [*a{}, *a{}, *a{}]\n", i - 1, i - 1, i - 1));
    }
    is_told(from_yaml(&chain), &chain, "its aliases expand to too much data at line");
}

proptest::proptest! {
    /// Any input gives either a value within the limits or a short error message.
    #[test]
    fn arbitrary_text_gives_a_bounded_value_or_a_short_error(text in "[\\[\\]{}&*a-c0-9:,!|>'\"#?\\- \\n\\t%@`<$]{0,200}") {
        for parsed in [from_yaml(&text), from_json(&text)] {
            match parsed {
                Ok(value) => proptest::prop_assert!(!is_deeper(&value, MAX_DEPTH)),
                Err(reason) => proptest::prop_assert!(!reason.is_empty() && reason.len() < 300, "{}", reason),
            }
        }
    }
}

#[test]
fn stream_may_have_as_many_documents_as_a_changeset_has_resources() {
    let stream = |count: usize| all_from_yaml(&"---\nname: a\n".repeat(count));
    assert_eq!(stream(5_001).unwrap().len(), 5_001);
    let refused = stream(20_001).unwrap_err();
    assert!(refused.starts_with("more than 20000 documents"), "{refused}");
}
