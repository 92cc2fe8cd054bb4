#!/usr/bin/env python3
"""Checks the alerts and dashboards of this folder with a real Prometheus.

    check.py [SOURCE...]

In:   SOURCE: HOST:PORT of a program's diagnostics, or a folder with saved answers of /metrics, one `NAME.prom` for each program.
      The programs must be those of a whole and healthy mesh, with calls and a denial in it: what no program has is taken for a mistake in a query.
      Without a SOURCE, only what needs no metrics is checked. `prometheus` and `promtool` are in Debian's package prometheus.
Out:  a line for each failure; last line `N passed, N failed`. Exit 0 only if nothing failed.
"""
import collections
import functools
import http.server
import json
import os
import re
import shutil
import socket
import subprocess
import sys
import tempfile
import threading
import time
import urllib.error
import urllib.parse
import urllib.request
from pathlib import Path

HERE = Path(__file__).resolve().parent
MANUAL = HERE.parent.parent / "docs"
ALERTS, TESTS = HERE / "alerts.yaml", HERE / "alerts_test.yaml"
# What Grafana puts in place of its variables.
INTERVALS = {"$__rate_interval": "1m", "$__interval": "15s", "$__range": "1h"}
PATIENCE = 60
# These labels are empty for machines, and Prometheus drops an empty label. `make test-ecosystem` reads them in a cluster.
NAMESPACES = {"service_namespace", "service_peer_namespace"}
passed = failed = 0


def check(name, problem):
    """Counts one check, and prints its problem, if there is one."""
    global passed, failed
    if problem:
        failed += 1
        print(f"failed: {name}: {problem}")
    else:
        passed += 1


# --- without metrics --------------------------------------------------------------------------------------------------


def promtool(*arguments):
    run = subprocess.run(["promtool", *arguments], cwd=HERE, capture_output=True, text=True)
    return run.returncode and (run.stdout + run.stderr).strip()


@functools.cache
def anchors(page):
    """Anchors of a page of the manual, as GitHub makes them; None if there is no such page."""
    if not (MANUAL / page).is_file():
        return None
    headings = re.findall(r"^#+ (.*)$", (MANUAL / page).read_text(), re.M)
    return {re.sub(r"[^\w\- ]", "", heading.lower()).replace(" ", "-") for heading in headings}


def dead_link(text):
    for page, anchor in re.findall(r"docs/([\w/-]+\.md)(?:#([\w-]+))?", text):
        if anchors(page) is None or anchor and anchor not in anchors(page):
            return f"the manual has no docs/{page}#{anchor}"


def alerts():
    """Name, expression and texts of each alert. The file has one form of YAML, so no parser has to be installed."""
    found = []
    for part in re.split(r"^ +- alert: ", ALERTS.read_text(), flags=re.M)[1:]:
        name, rest = part.split("\n", 1)
        expression, texts = re.search(r"expr: (?:\|\n)?(.*?)^ +(?:for|labels):.*?^ +annotations:\n(.*)", rest, re.M | re.S).groups()
        found.append((name, " ".join(expression.split()), texts))
    return found


def check_alerts():
    check("alerts.yaml", promtool("check", "rules", ALERTS.name))
    check("alerts_test.yaml", promtool("test", "rules", TESTS.name))
    tests = TESTS.read_text()
    for name, _, texts in alerts():
        fires = re.search(rf'alertname="{name}", alertstate="firing"(.*)}}', tests)
        missing = fires and set(re.findall(r"\$labels\.(\w+)", texts)) - set(re.findall(r"(\w+)=", fires[1]))
        links = re.findall(r"See docs/", texts)
        check(
            f"alert {name}",
            not fires and "no test lets it fire"
            or missing and f"its texts use labels that it does not have: {missing}"
            or len(links) != 1 and "its description must end with a page of the manual"
            or dead_link(texts),
        )


def panels_of(dashboard):
    return [panel for panel in dashboard["panels"] if panel["type"] != "row"]


def check_dashboards(dashboards):
    check("dashboards", len({dashboard["uid"] for dashboard in dashboards.values()}) != len(dashboards) and "two have the same uid")
    for file, dashboard in dashboards.items():
        ids = [panel["id"] for panel in dashboard["panels"]]
        check(file, len(set(ids)) != len(ids) and "two panels have the same id")
        for panel in panels_of(dashboard):
            name = panel.get("title")
            unit = panel["fieldConfig"]["defaults"].get("unit")
            check(
                f"{file}: {name}",
                not name and f"panel {panel['id']} has no title"
                or not unit and "no unit"
                or not panel["targets"] and "no query"
                or any(of["datasource"]["uid"] != "${datasource}" for of in [panel, *panel["targets"]]) and "not the chosen data source"
                or dead_link(panel.get("description", "")),
            )


# --- with metrics -----------------------------------------------------------------------------------------------------


class Saved(http.server.SimpleHTTPRequestHandler):
    """Serves saved answers with the type that they had."""

    def guess_type(self, path):
        if Path(path).read_text().endswith("# EOF\n"):
            return "application/openmetrics-text; version=1.0.0; charset=utf-8"
        return "text/plain; version=0.0.4; charset=utf-8"

    def log_message(self, *_):
        pass


def targets(sources):
    """Scrape targets of all sources: address, path, and name of the instance."""
    found = []
    for source in sources:
        if not os.path.isdir(source):
            found.append((source, "/metrics", source))
            continue
        server = http.server.ThreadingHTTPServer(("127.0.0.1", 0), functools.partial(Saved, directory=source))
        threading.Thread(target=server.serve_forever, daemon=True).start()
        files = sorted(Path(source).glob("*.prom"))
        if not files:
            sys.exit(f"{source} has no file *.prom")
        found += [("%s:%d" % server.server_address, "/" + file.name, file.stem) for file in files]
    return found


def repeated(address, path):
    """A series that a program shows twice: Prometheus keeps one of the two values, and does not say so."""
    with urllib.request.urlopen(f"http://{address}{path}", timeout=30) as answer:
        lines = answer.read().decode().splitlines()
    series = collections.Counter(line.rsplit(" ", 1)[0] for line in lines if not line.startswith("#"))
    (most, count), = series.most_common(1)
    return count > 1 and f"it shows a series {count} times: {most}"


class Prometheus:
    """A Prometheus of its own, on a free port of the loopback address."""

    def __init__(self, folder, scraped):
        jobs = [{"targets": [address], "labels": {"__metrics_path__": path, "instance": name}} for address, path, name in scraped]
        config = {
            "global": {"scrape_interval": "1s", "evaluation_interval": "1s"},
            "rule_files": [str(ALERTS)],
            "scrape_configs": [{"job_name": "ursa", "static_configs": jobs}],
        }
        # JSON is YAML.
        Path(folder, "prometheus.yml").write_text(json.dumps(config))
        with socket.socket() as free:
            free.bind(("127.0.0.1", 0))
            self.address = "127.0.0.1:%d" % free.getsockname()[1]
        self.log = Path(folder, "log")
        arguments = [f"--config.file={folder}/prometheus.yml", f"--storage.tsdb.path={folder}/data", f"--web.listen-address={self.address}"]
        with self.log.open("w") as log:
            self.process = subprocess.Popen(["prometheus", *arguments], stdout=log, stderr=log)

    def get(self, path, **parameters):
        """Data of an answer. Raises ValueError with the words of Prometheus if it refuses the request."""
        url = f"http://{self.address}/api/v1/{path}?{urllib.parse.urlencode(parameters)}"
        try:
            with urllib.request.urlopen(url, timeout=30) as answer:
                return json.load(answer)["data"]
        except urllib.error.HTTPError as refusal:
            raise ValueError(json.load(refusal).get("error")) from None

    def wait(self, count):
        """Waits until each target was scraped often enough for rates, or could not be. Returns the problem of each target."""
        end = time.monotonic() + PATIENCE
        while time.monotonic() < end:
            if self.process.poll() is not None:
                sys.exit(f"prometheus has ended:\n{self.log.read_text()}")
            try:
                all_of_them = self.get("targets")["activeTargets"]
                scrapes = self.get("query", query="count_over_time(up[5m]) >= 4")["result"]
            except (ValueError, OSError):
                all_of_them = scrapes = []
            if len(scrapes) == count == len(all_of_them):
                return {of["labels"]["instance"]: of["lastError"] for of in all_of_them}
            time.sleep(0.2)
        sys.exit(f"prometheus has not scraped all targets within {PATIENCE} s:\n{self.log.read_text()}")

    @functools.cache
    def series(self, selector):
        return self.get("series", **{"match[]": selector})


TOKEN = re.compile(r'"(?:\\.|[^"\\])*"|\[[^]]*\]|[a-zA-Z_:][\w:]*|\d[\w.]*|=~|!~|!=|==|>=|<=|\S')
GROUPING = {"by", "without", "on", "ignoring", "group_left", "group_right"}
WORDS = {"and", "or", "unless", "bool", "offset", "inf", "nan"}


def parts(query):
    """Selectors (name, [(label, operator, value)]) of a query, and the labels by which it groups."""
    tokens = TOKEN.findall(query)
    selectors, labels, at = [], set(), 0
    while at < len(tokens):
        token, after = tokens[at], tokens[at + 1] if at + 1 < len(tokens) else ""
        at += 1
        if token in GROUPING:
            end = tokens.index(")", at)
            labels.update(name for name in tokens[at + 1 : end] if name != ",")
            at = end + 1
        elif re.match(r"[a-zA-Z_:]", token) and token.lower() not in WORDS and after not in {"(", "by", "without"}:
            matchers = []
            if after == "{":
                end = tokens.index("}", at)
                inside = [of for of in tokens[at + 1 : end] if of != ","]
                matchers = list(zip(inside[::3], inside[1::3], inside[2::3], strict=True))
                at = end + 1
            selectors.append((token, matchers))
    return selectors, labels


def unknown(prometheus, query):
    """What a query names and no target has."""
    selectors, grouping = parts(query)
    known = {"instance", "job"}
    for metric, matchers in selectors:
        series = prometheus.series(metric)
        if not series:
            return f"no target has the metric {metric}"
        labels = NAMESPACES.union(*series)
        known |= labels
        for label, _, _ in matchers:
            if label not in labels:
                return f"{metric} has no label {label}"
        exact = ",".join(f"{label}={value}" for label, operator, value in matchers if operator == "=")
        if not prometheus.series(f"{metric}{{{exact}}}"):
            return f"there is no {metric}{{{exact}}}"
    missing = grouping - known
    return missing and f"none of its metrics has the label {', '.join(missing)}"


def filled(query, variables):
    """The query as Grafana sends it when everything is chosen."""
    for variable, value in {**INTERVALS, **{f"${name}": ".*" for name in variables}}.items():
        query = re.sub(re.escape(variable) + r"\b", value, query)
    return query


def check_queries(prometheus, dashboards):
    for name, expression, _ in alerts():
        check(f"alert {name}", unknown(prometheus, expression) or prometheus.get("query", query=expression)["result"] and "it holds for a healthy mesh")
    for file, dashboard in dashboards.items():
        variables = {of["name"]: of for of in dashboard["templating"]["list"]}
        for name, variable in variables.items():
            if variable["type"] == "query":
                selector, label = re.fullmatch(r"label_values\((.*), (\w+)\)", filled(variable["query"]["query"], variables)).groups()
                check(f"{file}: variable {name}", not any(label in NAMESPACES.union(of) for of in prometheus.series(selector)) and f"{selector} has no label {label}")
        for panel in panels_of(dashboard):
            for target in panel["targets"]:
                query = filled(target["expr"], variables)
                try:
                    result = prometheus.get("query", query=query)["result"]
                    legend = set(re.findall(r"{{(\w+)}}", target.get("legendFormat", "")))
                    problem = (
                        unknown(prometheus, query)
                        or not result and "it is empty"
                        or legend - NAMESPACES.union(*(of["metric"] for of in result)) and f"the legend names labels that are not there: {legend}"
                    )
                except ValueError as refusal:
                    problem = refusal
                check(f"{file}: {panel['title']}", problem and f"{problem}\n    {query}")


def main(sources):
    if not (shutil.which("promtool") and shutil.which("prometheus")):
        sys.exit("prometheus is missing. Install it: apt-get install -y prometheus")
    dashboards = {file.name: json.loads(file.read_text()) for file in sorted(HERE.glob("dashboards/*.json"))}
    check_alerts()
    check_dashboards(dashboards)
    if sources:
        with tempfile.TemporaryDirectory() as folder:
            scraped = targets(sources)
            prometheus = Prometheus(folder, scraped)
            try:
                problems = prometheus.wait(len(scraped))
                for address, path, name in scraped:
                    check(f"metrics of {name}", problems[name] or repeated(address, path))
                check_queries(prometheus, dashboards)
            finally:
                prometheus.process.terminate()
                prometheus.process.wait()
    print(f"{passed} passed, {failed} failed")
    return 1 if failed else 0


if __name__ == "__main__":
    if any(argument.startswith("-") for argument in sys.argv[1:]):
        sys.exit(__doc__.strip())
    sys.exit(main(sys.argv[1:]))
