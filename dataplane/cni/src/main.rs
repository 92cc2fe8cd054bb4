//! The program `ursa-cni`.
use std::process::ExitCode;

fn main() -> ExitCode {
    let variable = |name| std::env::var_os(name).unwrap_or_default();
    let command = variable("CNI_COMMAND");
    if command.is_empty() {
        eprintln!("ursa-cni {}", env!("CARGO_PKG_VERSION"));
        eprintln!("The CNI plugin of Ursa. The container runtime calls it; `helm install --set cni.enabled=true` installs it.");
        return ExitCode::SUCCESS;
    }
    let call = ursa_cni::CniCall {
        command: command.to_string_lossy().into_owned(),
        netns: variable("CNI_NETNS").into(),
        arguments: variable("CNI_ARGS").to_string_lossy().into_owned(),
    };
    let (output, code) = match call.answer(std::io::stdin()) {
        Ok(result) => (result, ExitCode::SUCCESS),
        Err(error) => (Some(error), ExitCode::FAILURE),
    };
    if let Some(output) = output {
        println!("{output}");
    }
    code
}
