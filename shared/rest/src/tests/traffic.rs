//! Tests the query parameters of the traffic routes. The traffic statistics themselves are tested with real proxies, in `chaos-tests`.

use super::*;

#[tokio::test]
async fn history_has_every_step_of_its_window() {
    let server = Server::global().await;
    for (query, step, steps) in [
        ("", 60, 61),
        ("window=24h", 600, 145),
        ("window=24h&step=1m", 60, 1441),
        ("window=7d", 3600, 169),
    ] {
        let history = server.get(&format!("/traffic/history?{query}")).await.is(200).json();
        assert_eq!(
            (&history["step"], history["steps"].as_array().unwrap().len()),
            (&json!(step), steps),
            "{query}"
        );
    }
    for (query, told) in [
        ("window=8d", "from 1s to 7d"),
        ("window=99999999999999999999d", "from 1s to 7d"),
        ("step=90s", "whole minutes"),
        ("step=0", "whole minutes"),
        ("step=x", "whole minutes"),
        ("window=25h&step=10m", "minutes are kept for 24h"),
        ("stepp=1m", "did you mean"),
    ] {
        let answer = server.get(&format!("/traffic/history?{query}")).await.is(400).text();
        assert!(answer.contains(told), "{query}: {answer}");
    }
}
