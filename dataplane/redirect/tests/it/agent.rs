//! The helper processes of a test: this binary, run again in a network namespace as a given user.
use std::io::{BufRead, BufReader, ErrorKind, Read, Write};
use std::net::{IpAddr, SocketAddr, TcpListener, TcpStream, UdpSocket};
use std::process::ExitCode;
use std::time::Duration;

use clap::Parser;
use ursa_redirect::TransparentProxyCommand;

/// The environment variable with the helper's task, as a JSON list.
pub const TASK: &str = "URSA_REDIRECT_TASK";
/// The full name of the test function that runs the task.
pub const NAME: &str = "agent::agent";
/// Timeout that is long enough for a busy machine. A refused connection fails at once.
const CONNECT_TIMEOUT: Duration = Duration::from_secs(5);
/// Timeout for calls that are expected to get no response.
const SHORT: Duration = Duration::from_millis(300);

#[derive(Parser)]
struct Cli {
    #[command(subcommand)]
    command: TransparentProxyCommand,
}

#[test]
#[ignore = "other tests start it in their network namespaces"]
fn agent() {
    let task: Vec<String> = serde_json::from_str(&std::env::var(TASK).expect("started by a test")).unwrap();
    let words: Vec<&str> = task.iter().map(String::as_str).collect();
    // Mark where the task's output begins, because the test harness prints first.
    println!("\n{BEGIN}");
    let code = match words[..] {
        ["serve", name, ref ports @ ..] => serve(name, ports),
        ["call", protocol, to] => call(protocol, to.parse().unwrap()),
        ["hold", to] => hold(to.parse().unwrap()),
        ["ask", to] => ask_again(to.parse().unwrap()),
        ["transparent-proxy", ..] => Cli::parse_from(&words).command.run(),
        _ => panic!("unknown task {words:?}"),
    };
    let failed = format!("{code:?}") != format!("{:?}", ExitCode::SUCCESS);
    std::process::exit(i32::from(failed));
}

/// Fixed source port, for queries that must all come from one port.
const ONE_PORT: u16 = 40053;

/// The line after which the output of a task begins.
pub const BEGIN: &str = "--- task";

/// The addresses for the UDP servers. Each server binds those addresses that exist on its machine.
const ADDRESSES: [&str; 6] = ["127.0.0.1", "::1", "198.18.0.20", "198.18.0.21", "fd18::20", "198.18.1.2"];

/// Responds over TCP and UDP, on IPv4 and IPv6, with the server's name and port. Then it echoes each line.
fn serve(name: &str, ports: &[&str]) -> ExitCode {
    for port in ports {
        let port: u16 = port.parse().unwrap();
        let greeting = format!("{name}:{port}\n");
        // The socket for IPv6 takes IPv4 too.
        let tcp = TcpListener::bind(("::", port)).unwrap();
        let answer = greeting.clone();
        std::thread::spawn(move || {
            for stream in tcp.incoming().flatten() {
                let answer = answer.clone();
                std::thread::spawn(move || repeat(&stream, &answer));
            }
        });
        // Bind each address separately, because a UDP response must come from the address that was queried.
        for udp in ADDRESSES.iter().filter_map(|address| UdpSocket::bind((*address, port)).ok()) {
            let greeting = greeting.clone();
            std::thread::spawn(move || {
                let mut query = [0; 512];
                while let Ok((_, from)) = udp.recv_from(&mut query) {
                    let _ = udp.send_to(greeting.as_bytes(), from);
                }
            });
        }
    }
    println!("ready");
    // Keep serving until the test closes standard input.
    let _ = std::io::stdin().read_to_end(&mut Vec::new());
    ExitCode::SUCCESS
}

fn repeat(mut stream: &TcpStream, greeting: &str) {
    let mut lines = BufReader::new(stream).lines();
    let mut next = Ok(greeting.to_owned());
    while next.is_ok_and(|line| stream.write_all(line.as_bytes()).is_ok()) {
        next = lines.next().unwrap_or(Err(ErrorKind::UnexpectedEof.into())).map(|line| line + "\n");
    }
}

/// Calls an address, and prints the name of the server that answers, or the error.
fn call(protocol: &str, to: SocketAddr) -> ExitCode {
    let connect = |patience| TcpStream::connect_timeout(&to, patience).and_then(|stream| greeting(&stream));
    let answer = match protocol {
        "udp" => query_from(0, to),
        "udp from one port" => query_from(ONE_PORT, to),
        "tcp" => connect(CONNECT_TIMEOUT),
        "lost" => connect(SHORT),
        _ => panic!("unknown protocol {protocol}"),
    };
    match answer {
        Ok(answer) => println!("{answer}"),
        Err(error) => println!("{:?}", error.kind()),
    }
    ExitCode::SUCCESS
}

/// Keeps a connection open. Prints the name of the server that answers, and then every line that comes back.
fn hold(to: SocketAddr) -> ExitCode {
    let stream = TcpStream::connect_timeout(&to, CONNECT_TIMEOUT).unwrap();
    stream.set_read_timeout(Some(CONNECT_TIMEOUT)).unwrap();
    let mut answers = BufReader::new(&stream);
    let mut next = || {
        let mut answer = String::new();
        let read = answers.read_line(&mut answer);
        println!(
            "{}",
            read.map_or_else(|error| format!("{:?}", error.kind()), |_| answer.trim().to_owned())
        );
    };
    next();
    for line in std::io::stdin().lines() {
        let _ = (&stream).write_all((line.unwrap() + "\n").as_bytes());
        next();
    }
    ExitCode::SUCCESS
}

fn greeting(stream: &TcpStream) -> std::io::Result<String> {
    stream.set_read_timeout(Some(CONNECT_TIMEOUT))?;
    let mut line = String::new();
    BufReader::new(stream).read_line(&mut line)?;
    Ok(line.trim().to_owned())
}

fn query_from(port: u16, to: SocketAddr) -> std::io::Result<String> {
    query(&socket_to(port, to)?)
}

fn socket_to(port: u16, to: SocketAddr) -> std::io::Result<UdpSocket> {
    let any: IpAddr = if to.is_ipv4() { [0, 0, 0, 0].into() } else { [0_u16; 8].into() };
    let socket = UdpSocket::bind((any, port))?;
    socket.set_read_timeout(Some(CONNECT_TIMEOUT))?;
    socket.connect(to)?;
    Ok(socket)
}

fn query(socket: &UdpSocket) -> std::io::Result<String> {
    socket.send(b"?")?;
    let mut answer = [0; 512];
    let length = socket.recv(&mut answer)?;
    Ok(String::from_utf8_lossy(&answer[..length]).trim().to_owned())
}

/// Sends a UDP query, and repeats it from the same port for every line of standard input.
fn ask_again(to: SocketAddr) -> ExitCode {
    let socket = socket_to(0, to).unwrap();
    let next = || println!("{}", query(&socket).unwrap_or_else(|error| format!("{:?}", error.kind())));
    next();
    std::io::stdin().lines().for_each(|_| next());
    ExitCode::SUCCESS
}
