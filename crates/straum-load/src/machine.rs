//! Describes the machine that a benchmark ran on. Values that cannot be read are reported as
//! `unknown`.

use std::{fs, thread};

pub(crate) struct MachineInfo {
    pub(crate) cores: usize,
    pub(crate) cpu: String,
    pub(crate) kernel: String,
}

impl MachineInfo {
    pub(crate) fn detect() -> Self {
        let read = |path| fs::read_to_string(path).unwrap_or_default();
        let unknown = || "unknown".to_owned();
        let kernel = read("/proc/sys/kernel/osrelease").trim().to_owned();
        Self {
            cores: thread::available_parallelism().map_or(0, usize::from),
            cpu: cpu_model(&read("/proc/cpuinfo")).unwrap_or_else(unknown),
            kernel: Some(kernel).filter(|name| !name.is_empty()).unwrap_or_else(unknown),
        }
    }

    pub(crate) fn summary(&self) -> String {
        format!("{} cores, {}, Linux {}", self.cores, self.cpu, self.kernel)
    }
}

fn cpu_model(cpuinfo: &str) -> Option<String> {
    let line = cpuinfo.lines().find(|line| line.starts_with("model name"))?;
    let (_, model) = line.split_once(':')?;
    Some(model.trim().to_owned())
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn cpu_model_is_parsed_from_cpuinfo() {
        let cpuinfo = "processor\t: 0\nmodel name\t: Some CPU @ 2GHz\n\nmodel name\t: Other\n";
        assert_eq!(cpu_model(cpuinfo).unwrap(), "Some CPU @ 2GHz");
        assert_eq!(cpu_model(""), None);
    }
}
