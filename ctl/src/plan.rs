//! A plan as text: for each zone, which proxies would change, and how their Envoy configuration would differ. Pure.
use serde_json::Value;

use crate::resource::{items, text};
use crate::terminal::{Colour, Paint, safe};

/// Formats the field `plan` of the answer to `POST /changesets?plan=true`.
pub(crate) fn lines(plan: &Value, paint: Paint) -> String {
    let mut out = String::new();
    for zone in items(plan, "/zones") {
        let title = format!(
            "Zone {}: {} of {} proxies change",
            text(zone, "/zone"),
            zone["changed"],
            zone["proxies"]
        );
        out += &format!("\n{}\n", paint.paint(Colour::Bold, &safe(&title)));
        items(zone, "/groups").iter().for_each(|group| out += &of_group(group, paint));
        out += &more(zone, "/groups", "groupCount", "  ", "groups of proxies");
    }
    for missing in items(plan, "/missing") {
        let title = format!("Zone {}: not known, {}", text(missing, "/zone"), text(missing, "/reason"));
        out += &format!("\n{}\n", paint.paint(Colour::Yellow, &safe(&title)));
    }
    out
}

fn of_group(group: &Value, paint: Paint) -> String {
    let names: Vec<&str> = items(group, "/proxies").iter().filter_map(Value::as_str).collect();
    let mut out = safe(&format!("  {}\n", names.join(", "))) + &more(group, "/proxies", "proxyCount", "  ", "proxies");
    for warning in items(group, "/warnings").iter().filter_map(Value::as_str) {
        out += &format!("    {}\n", paint.paint(Colour::Yellow, &safe(&format!("warning: {warning}"))));
    }
    for resource in items(group, "/resources") {
        out += &safe(&format!(
            "    {} {} {}\n",
            text(resource, "/operation"),
            text(resource, "/type"),
            text(resource, "/name")
        ));
        for field in items(resource, "/fields") {
            out += &safe(&format!("      {}\n", text(field, "/path")));
            for (side, sign, colour) in [("before", '-', Colour::Red), ("after", '+', Colour::Green)] {
                if let Some(value) = field[side].as_str() {
                    out += &format!("      {}\n", paint.paint(colour, &safe(&format!("{sign} {value}"))));
                }
            }
        }
        out += &more(resource, "/fields", "fieldCount", "      ", "fields");
    }
    out + &more(group, "/resources", "resourceCount", "    ", "resources")
}

/// The "and N more" line for a truncated list.
fn more(owner: &Value, list: &str, count: &str, indent: &str, what: &str) -> String {
    match owner[count].as_u64().unwrap_or(0).saturating_sub(items(owner, list).len() as u64) {
        0 => String::new(),
        more => format!("{indent}… and {more} more {what}\n"),
    }
}

#[cfg(test)]
mod tests {
    use serde_json::json;

    use super::*;

    #[test]
    fn a_plan_says_what_it_leaves_out() {
        let field = json!({"path": "/timeout", "before": "\"15s\"", "after": "\"1s\""});
        let route = json!({"operation": "update", "type": "RouteConfiguration", "name": "backend", "fields": [field], "fieldCount": 1});
        let group = json!({"proxies": ["web-1"], "proxyCount": 30, "resources": [route], "resourceCount": 1});
        let east = json!({"zone": "east", "proxies": 40, "changed": 30, "groups": [group], "groupCount": 1});
        let plan = json!({"zones": [east], "missing": [{"zone": "west", "reason": "it is offline"}]});
        let wanted = "\nZone east: 30 of 40 proxies change\n  web-1\n  … and 29 more proxies\n    update RouteConfiguration backend\n      /timeout\n      \
                      - \"15s\"\n      + \"1s\"\n\nZone west: not known, it is offline\n";
        assert_eq!(lines(&plan, Paint(false)), wanted);
    }
}
