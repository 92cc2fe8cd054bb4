//! Tests JSONPath templates against a small list of services.
use serde_json::json;

use super::*;

const DATA: &str = r#"{"total": 3, "items": [
    {"name": "a", "labels": {"kuma.io/zone": "east", "my-team": "x)]}"}, "spec": {"ports": [{"port": 80}, {"port": 443}], "on": true}},
    {"name": "b", "labels": {"kuma.io/zone": "west"}, "spec": {"ports": [{"port": 8080}], "on": false}},
    {"name": "ç", "spec": {"none": null}}]}"#;

/// Templates for which kubectl prints the same text.
const AS_KUBECTL: &[(&str, &str)] = &[
    ("{.items[*].name}", "a b ç"),
    ("{.items[].name}", "a"),
    ("total: { $.total }!", "total: 3!"),
    ("{.items[0].spec.ports}", r#"[{"port":80},{"port":443}]"#),
    ("{.items[-1].name}{.items[*].missing.field}", "ç"),
    ("{.items[1:].name}|{.items[:-2].name}|{.items[::2].name}", "b ç|a|a ç"),
    ("{.items[2,0].name}", "ç a"),
    ("{.items[*]['name', 'spec.on']}", "a b ç true false"),
    (r"{.items[*].labels.kuma\.io/zone}", "east west"),
    (r"{.items[*].labels['kuma\.io/zone']}", "east west"),
    ("{.items[1].labels.*}", "west"),
    ("{..port}", "80 443 8080"),
    (r#"{range .items[:2]}{.name}{"\t"}{@.spec.on}{'\n'}{end}"#, "a\ttrue\nb\tfalse\n"),
    ("{range .items[:2]}{range .spec.ports[*]}{.port},{end};{end}", "80,443,;8080,;"),
    ("{range .items[*].name}<{@}>{end}{range .missing[*]}x{end}.", "<a><b><ç>."),
    (r#"{"{\x41\u00e7\101\"}"}"#, "{AçA\"}"),
    (r#"{.items[?(@.labels.kuma\.io/zone=="west")].name}"#, "b"),
    (r"{.items[?(@.labels.kuma\.io/zone != 'west')].name}", "a"),
    ("{.items[?(@.labels.my-team=='x)]}')].name}", "a"),
    ("{.items[?(@.labels)].name}|{.items[?(@.spec.on==false)].name}", "a b|b"),
    ("{..ports[?(@.port>=443)].port}|{..ports[?(@.port<443)].port}", "443 8080|80"),
    ("{.items[2].spec.none}", "null"),
];

fn render(template: &str) -> Result<String> {
    Template::parse(template, false)?.render(&DATA.parse().unwrap())
}

#[test]
fn templates_print_what_kubectl_prints() {
    for (template, expected) in AS_KUBECTL {
        assert_eq!(render(template).as_deref(), Ok(*expected), "{template}");
    }
}

#[test]
fn some_templates_work_that_kubectl_does_not_understand() {
    for (template, expected) in [
        (r#"{.items[0].labels["kuma.io/zone"]}"#, "east"),
        ("{.items[-9:9].name}{.items[2:1]}", "a b ç"),
        ("{.items[?(@.spec.ports[?(@.port>443.5)])].name}", "b"),
    ] {
        assert_eq!(render(template).as_deref(), Ok(expected), "{template}");
    }
}

#[test]
fn invalid_template_error_names_the_position() {
    for (template, expected) in [
        ("{.items", "expected `}` at the end"),
        ("{items}", "a path such as .name"),
        ("{.items[a]}", "at `a]}`"),
        ("{.items[?(@.name=~'a')]}", "expected ==,"),
        ("{.items[::0]}", "at least 1"),
        ("{.items[99999999999999999999]}", "is not an index"),
        ("{'a}", "a closing quote"),
        (r"{'\qçç'}", "an escape"),
        ("{end}", "has no {range}"),
        ("{.items[3]}", "index 3 is out of bounds"),
        ("{.items[-4]}", "index -4 is out of bounds"),
        ("{.total[0]}", "needs a list"),
        ("{..ports[?(@.port=='80')]}", "check its quotes"),
        ("{.items[?(@..port==80)]}", "one value on each side"),
    ] {
        let error = render(template).unwrap_err().to_string();
        assert!(error.contains(expected), "{template}: {error}");
    }
}

#[test]
fn no_damaged_template_panics() {
    for (template, _) in AS_KUBECTL {
        for (at, _) in template.char_indices() {
            let (before, after) = template.split_at(at);
            let _ = [before, after, &format!("{before}ç{after}"), &format!("{before}\\{after}")].map(render);
        }
    }
}

#[test]
fn size_depth_work_and_output_are_limited() {
    let deep = (0..40).fold(json!(1), |inner, _| json!([inner]));
    for (template, expected) in [
        ("a".repeat(70_000), "exceeds 64 KiB"),
        ("{range @}".repeat(1000), "nested"),
        (format!("{{{}", "[?(@".repeat(1000)), "nested"),
        (format!("{{{}}}", "[0,0]".repeat(40)), "too many values"),
        (format!("{{[?(@{})]}}", "[0,0]".repeat(39)), "too many values"),
        ("{range [0,0]}".repeat(30), "too many values"),
        ("{@}".repeat(100), "the output exceeds"),
    ] {
        let result = Template::parse(&template, false).and_then(|template| template.render_within(&deep, 1000, 1000));
        assert!(result.unwrap_err().to_string().contains(expected), "{expected}");
    }
}
