//! Formats a plan as text: for each zone, which proxies would change, and how their Envoy configuration would differ.
use hyper::Method;
use serde_json::Value;
use ursa_api::writes::ChangesetResult;
use ursa_ctl_client::client::{BlockingClient, typed};
use ursa_diagnosis::listed;
use ursa_questions::survey::{ClosedConnections, ProxyGroup, ZoneChangePlan, ZoneReplies};

use crate::terminal::{Colour, Paint, line, safe, warn};

/// Warns of the connections of other callers that a denial will close. Call it before the write. It never fails, because a denial must not wait for a plan.
pub(crate) fn warn_of_closes(client: &mut BlockingClient, changeset: &Value) {
    let answer = client.call(Method::POST, "/changesets?plan=true", Some(changeset));
    let reason = match answer
        .and_then(|answer| typed::<ChangesetResult>(&answer.body))
        .map(|result| result.plan)
    {
        Ok(Some(plan)) => return closing_warnings(&plan.survey).iter().for_each(|warning| warn(warning)),
        Ok(None) => "the control plane has returned no plan".to_owned(),
        Err(error) => error.to_string(),
    };
    warn(&format!(
        "the streams and TCP sessions of other callers may close too. It is not known where: {reason}"
    ));
}

/// Returns the warnings of [`warn_of_closes`]: the ports whose connections close, and the zones that cannot tell.
fn closing_warnings(plan: &ZoneReplies<ZoneChangePlan>) -> Vec<String> {
    let (mut places, mut warnings) = (String::new(), Vec::new());
    let harms_others = |group: &ProxyGroup| group.closes.iter().any(|closed| !closed.spares_other_callers);
    for ZoneChangePlan { zone, groups, .. } in &plan.zones {
        for group in groups.iter().filter(|group| harms_others(group)) {
            let port = |closed: &ClosedConnections| match closed.only.is_empty() {
                true => closed.port.to_string(),
                false => format!("{} (for {})", closed.port, listed(&closed.only)),
            };
            let ports = Vec::from_iter(group.closes.iter().filter(|closed| !closed.spares_other_callers).map(port));
            let count = group.close_count.saturating_sub(group.closes.len() - ports.len());
            let proxies = counted(&group.proxies, group.proxy_count);
            places += &format!("\n  {}", line(&format!("{zone}: {proxies} at {}", counted(&ports, count))));
        }
    }
    for zone in plan.zones.iter().filter(|zone| zone.changed > 0) {
        if zone.group_count > zone.groups.len() && zone.groups.iter().all(harms_others) {
            places += &format!("\n  {}: maybe more proxies", line(&zone.zone));
        }
    }
    for missing in &plan.missing {
        warnings.push(format!(
            "it is not known which connections close in zone {}: {}",
            missing.zone, missing.reason
        ));
    }
    let closes = (!places.is_empty()).then(|| {
        format!(
            "these proxies cannot end one caller's connections, as when they lack Ursa's module. After the drain time (30 s by default), \
             all connections to these ports close, also the streams and TCP sessions of other callers:{places}"
        )
    });
    closes.into_iter().chain(warnings).collect()
}

/// Joins the items of a list that was truncated from `count` items, and counts the rest.
fn counted(list: &[String], count: usize) -> String {
    match count.saturating_sub(list.len()) {
        0 => list.join(", "),
        more => format!("{} and {more} more", list.join(", ")),
    }
}

/// Formats the `plan` field of the response to `POST /changesets?plan=true`.
pub(crate) fn lines(plan: &ZoneReplies<ZoneChangePlan>, paint: Paint) -> String {
    let mut out = String::new();
    for zone in &plan.zones {
        let title = format!("Zone {}: {} of {} proxies change", zone.zone, zone.changed, zone.proxies);
        out += &format!("\n{}\n", paint.paint(Colour::Bold, &safe(&title)));
        zone.groups.iter().for_each(|group| out += &of_group(group, paint));
        out += &more(&zone.groups, zone.group_count, "  ", "groups of proxies");
    }
    for missing in &plan.missing {
        let title = format!("Zone {}: not known, {}", missing.zone, missing.reason);
        out += &format!("\n{}\n", paint.paint(Colour::Yellow, &safe(&title)));
    }
    out
}

fn of_group(group: &ProxyGroup, paint: Paint) -> String {
    let mut out = safe(&format!("  {}\n", group.proxies.join(", "))) + &more(&group.proxies, group.proxy_count, "  ", "proxies");
    for warning in &group.warnings {
        out += &format!("    {}\n", paint.paint(Colour::Yellow, &safe(&format!("warning: {warning}"))));
    }
    out += &closes(group, paint);
    for resource in &group.resources {
        out += &safe(&format!("    {} {} {}\n", resource.operation, resource.kind, resource.name));
        for field in &resource.fields {
            out += &safe(&format!("      {}\n", field.path));
            for (side, sign, colour) in [(&field.before, '-', Colour::Red), (&field.after, '+', Colour::Green)] {
                if let Some(value) = side {
                    out += &format!("      {}\n", paint.paint(colour, &safe(&format!("{sign} {value}"))));
                }
            }
        }
        out += &more(&resource.fields, resource.field_count, "      ", "fields");
    }
    out + &more(&group.resources, group.resource_count, "    ", "resources")
}

/// Says which open connections the change closes at the proxies of a group.
fn closes(group: &ProxyGroup, paint: Paint) -> String {
    let line = |text: String| format!("    {}\n", paint.paint(Colour::Yellow, &safe(&text)));
    if group.closes.is_empty() {
        return "    no connection closes\n".to_owned();
    }
    let one = |closed: &ClosedConnections| {
        let only = if closed.only.is_empty() {
            String::new()
        } else {
            format!(" for {}", closed.only.join(", "))
        };
        line(format!(
            "closes the connections at port {} ({}){only}: {}",
            closed.port, closed.listener, closed.reason
        ))
    };
    let others = more(&group.closes, group.close_count, "    ", "listeners whose connections close");
    group.closes.iter().map(one).collect::<String>() + &others
}

/// Returns the "and N more" line for a list that was truncated from `count` items, or an empty string if it was not truncated.
fn more<T>(list: &[T], count: usize, indent: &str, what: &str) -> String {
    match count.saturating_sub(list.len()) {
        0 => String::new(),
        more => format!("{indent}… and {more} more {what}\n"),
    }
}

#[cfg(test)]
mod tests {
    use serde_json::json;

    use super::*;

    #[test]
    fn plan_output_says_what_it_omits() {
        let field = json!({"path": "/timeout", "before": "\"15s\"", "after": "\"1s\""});
        let route = json!({"operation": "update", "type": "RouteConfiguration", "name": "backend", "fields": [field], "fieldCount": 1});
        let group = json!({"proxies": ["web-1"], "proxyCount": 30, "resources": [route], "resourceCount": 1, "closes": []});
        let east = json!({"zone": "east", "proxies": 40, "changed": 30, "groups": [group], "groupCount": 1});
        let plan = json!({"zones": [east], "missing": [{"zone": "west", "reason": "it is offline"}]});
        let wanted = "\nZone east: 30 of 40 proxies change\n  web-1\n  … and 29 more proxies\n    no connection closes\n    update RouteConfiguration backend\n      /timeout\n      \
                      - \"15s\"\n      + \"1s\"\n\nZone west: not known, it is offline\n";
        assert_eq!(lines(&serde_json::from_value(plan).unwrap(), Paint(false)), wanted);
    }

    #[test]
    fn plan_says_which_connections_close() {
        let said = |group| closes(&serde_json::from_value(group).unwrap(), Paint(false));
        let closed = json!({"listener": "egress", "port": 10002, "only": ["db"], "reason": "a caller loses its permission"});
        let wanted = "    closes the connections at port 10002 (egress) for db: a caller loses its permission\n    … and 2 more listeners whose connections close\n";
        assert_eq!(said(json!({"closes": [closed], "closeCount": 3})), wanted);
    }

    #[test]
    fn closing_warnings_name_the_ports_and_the_zones_that_cannot_tell() {
        let warnings = |plan| closing_warnings(&serde_json::from_value(plan).unwrap());
        let zone = |name, group: &Value| json!({"zone": name, "changed": 3, "groups": [group], "groupCount": 2});
        let quiet = json!({"proxies": ["web-1"], "proxyCount": 1, "closes": []});
        assert_eq!(warnings(json!({"zones": [zone("east", &quiet)], "missing": []})), [""; 0]);

        let spared = json!({"port": 81, "sparesOtherCallers": true});
        let exact = json!({"proxies": ["web-1"], "proxyCount": 1, "closes": [spared], "closeCount": 1});
        assert_eq!(warnings(json!({"zones": [zone("east", &exact)], "missing": []})), [""; 0]);

        let closes = json!([{"port": 80}, spared, {"port": 10002, "only": ["db"]}]);
        let closing = json!({"proxies": ["cart-1"], "proxyCount": 2, "closes": closes, "closeCount": 3});
        let zones = [zone("east", &closing), zone("north", &quiet)];
        let all = warnings(json!({"zones": zones, "missing": [{"zone": "west", "reason": "it is offline"}]}));
        let [closes, missing] = &all[..] else { panic!("{all:?}") };
        let places = "other callers:\n  east: cart-1 and 1 more at 80, 10002 (for db)\n  east: maybe more proxies";
        assert!(closes.ends_with(places), "{closes}");
        assert_eq!(missing, "it is not known which connections close in zone west: it is offline");
    }
}
