//! The files of the GUI, embedded for the control plane programs. `ursa-rest` serves them.
//!
//! Only the programs depend on this crate, and their `main` passes [`FILES`] on. So a changed page does not recompile any shared library.

macro_rules! files {
    ($($name:literal),* $(,)?) => {
        &[$(($name, include_bytes!(concat!("../files/", $name)))),*]
    };
}

/// The name and the content of each file in `files/`.
pub const FILES: &[(&str, &[u8])] = files![
    "alarms.js",
    "api.js",
    "callers.js",
    "catalog.js",
    "cause.js",
    "chart.js",
    "code.js",
    "column.js",
    "conditions.js",
    "dagre.js",
    "difference.js",
    "drain.js",
    "drawing.js",
    "edges.js",
    "editor.js",
    "events.js",
    "excerpt.js",
    "graph.js",
    "health.js",
    "history.js",
    "icon.svg",
    "incident.js",
    "index.html",
    "keyboard.js",
    "layout.js",
    "links.js",
    "lists.js",
    "live.js",
    "lost.js",
    "main.js",
    "map.js",
    "matrix.js",
    "menu.js",
    "mesh.js",
    "numbers.js",
    "on-call.js",
    "outside.js",
    "overview.js",
    "parts.js",
    "permissions.js",
    "plan.js",
    "policies.js",
    "preact.js",
    "resource.js",
    "revisions.js",
    "rollback.js",
    "rollouts.js",
    "runs.js",
    "services.js",
    "squares.js",
    "story.js",
    "style.css",
    "tap.js",
    "timeline.js",
    "times.js",
    "traffic.js",
    "verdict.js",
    "ways.js",
    "why.js",
    "yaml.js",
    "zones.js",
    "zoom.js",
];

#[cfg(test)]
mod tests {
    use std::{collections::BTreeSet, fs};

    use super::FILES;

    #[test]
    fn every_file_of_the_folder_is_embedded() {
        let folder = fs::read_dir(concat!(env!("CARGO_MANIFEST_DIR"), "/files")).unwrap();
        let found: BTreeSet<String> = folder.map(|entry| entry.unwrap().file_name().into_string().unwrap()).collect();
        let embedded: BTreeSet<String> = FILES.iter().map(|(name, _)| (*name).to_owned()).collect();
        assert_eq!(embedded, found);
    }

    #[test]
    fn every_file_that_a_page_needs_is_embedded() {
        let has = |name: &str| FILES.iter().any(|(known, _)| *known == name);
        assert!(has("index.html"));
        for (name, content) in FILES {
            let named = str::from_utf8(content)
                .unwrap()
                .split(['\'', '"'])
                .filter(|part| !part.contains([' ', '/']) || part.starts_with("./"));
            let endings = [".js", ".css", ".svg"];
            for named in named.filter(|part| endings.iter().any(|ending| part.ends_with(ending) && part.len() > ending.len())) {
                assert!(has(named.trim_start_matches("./")), "{name} needs {named}");
            }
        }
    }
}
