//! Finds the hosts and ports that a program connects to in its variables and in its log. It keeps nothing else of them.

use std::collections::BTreeMap;
use std::fmt;

/// Maximum number of addresses of one container that are checked.
const MAX_ADDRESSES: usize = 32;
/// Names of the container itself.
const LOOPBACK: [&str; 3] = ["localhost", "127.0.0.1", "::1"];
/// Names of the computer that runs Docker.
const DOCKER_HOST: [&str; 2] = ["host.docker.internal", "172.17.0.1"];
/// Ends of the names of variables whose value is a host, each with the end of the variable that has its port.
const HOST_ENDS: [(&str, &str); 11] = [
    ("HOST", "PORT"),
    ("HOSTNAME", "PORT"),
    ("SERVER", "PORT"),
    ("ADDR", "PORT"),
    ("ADDRESS", "PORT"),
    ("HOSTS", ""),
    ("SERVERS", ""),
    ("BROKERS", ""),
    ("ENDPOINT", ""),
    ("URL", ""),
    ("URI", ""),
];
/// Parts of the names of variables with credentials, and with addresses that the program does not connect to.
const OTHER_VARIABLES: [&str; 17] = [
    "PASS",
    "SECRET",
    "TOKEN",
    "BIND",
    "LISTEN",
    "ALLOWED",
    "ADVERTISE",
    "PUBLIC",
    "EXTERNAL",
    "ORIGIN",
    "CORS",
    "VIRTUAL",
    "TRUSTED",
    "REDIRECT",
    "CALLBACK",
    "VITE_",
    "REACT_APP_",
];
/// Starts of the words in schemes and in names of variables that stand for a backend, with its usual ports.
const BACKENDS: [(&[&str], &[u16]); 9] = [
    (&["postgres", "pg"], &[5432]),
    (&["mysql", "maria"], &[3306]),
    (&["redis", "valkey"], &[6379]),
    (&["mongo"], &[27017]),
    (&["amqp", "rabbit"], &[5672]),
    (&["memcache"], &[11211]),
    (&["kafka"], &[9092]),
    (&["smtp"], &[25, 587, 1025]),
    (&["db", "database"], &[5432, 3306, 27017, 1433]),
];

/// Destination of connections. It is displayed as `db:5432`, or without a port.
#[derive(Clone, Debug, Default)]
pub(super) struct Address {
    /// Name or IP address, in lower case.
    pub host: String,
    pub port: Option<u16>,
    /// Port that the log has for a host without one.
    pub logged_port: Option<u16>,
    /// Usual ports of the backend that the scheme or the variable names. Unlike an HTTP URL, it is never for browsers.
    pub usual_ports: &'static [u16],
    /// Variable with the host; `None` for an address in a log.
    pub variable: Option<String>,
    /// Variable with the port, if that is another one.
    pub port_variable: Option<String>,
    /// Whether the value has more than the address.
    is_part: bool,
}

/// Returns the addresses in `environment`.
pub(super) fn in_variables(environment: &BTreeMap<String, String>) -> Vec<Address> {
    let addresses = environment
        .iter()
        .filter_map(|(name, value)| in_variable(environment, name, value));
    addresses.take(MAX_ADDRESSES).collect()
}

/// Returns the words of a text that have the form `HOST:PORT`.
pub(super) fn in_text(text: &str) -> Vec<Address> {
    let words = text.split(|character: char| {
        !character.is_ascii_alphanumeric() && !".-_:[]".contains(character)
    });
    let addresses = words.filter_map(|word| parse(word.trim_end_matches([':', '.'])));
    addresses
        .filter(|address| address.port.is_some())
        .take(MAX_ADDRESSES)
        .collect()
}

/// Returns the variable that makes a program listen only on the loopback address, with its value as an address.
pub(super) fn loopback_variable(environment: &BTreeMap<String, String>) -> Option<Address> {
    environment.iter().find_map(|(name, value)| {
        let address =
            parse(value).filter(|address| address.is_loopback() && is_for_listening(name))?;
        Some(Address {
            variable: Some(name.clone()),
            ..address
        })
    })
}

fn is_for_listening(name: &str) -> bool {
    let name = name.to_ascii_uppercase();
    [
        "HOST",
        "HOSTNAME",
        "APP_HOST",
        "HTTP_HOST",
        "SERVER_HOST",
        "SERVER_ADDRESS",
    ]
    .contains(&name.as_str())
        || ["BIND", "LISTEN", "RUN_HOST"]
            .iter()
            .any(|part| name.contains(part))
}

fn in_variable(environment: &BTreeMap<String, String>, name: &str, value: &str) -> Option<Address> {
    let upper = name.to_ascii_uppercase();
    if is_for_listening(name) || OTHER_VARIABLES.iter().any(|part| upper.contains(part)) {
        return None;
    }
    let variable = Some(name.to_owned());

    if let Some((scheme, rest)) = value.split_once("://") {
        let address = parse(authority(rest)?)?;
        return Some(Address {
            usual_ports: usual_ports(scheme),
            variable,
            is_part: true,
            ..address
        });
    }
    if let Some(address) = in_connection_string(value) {
        return Some(Address {
            usual_ports: usual_ports("database"),
            variable,
            is_part: true,
            ..address
        });
    }

    let (start, port_end) = HOST_ENDS
        .iter()
        .find_map(|(end, port)| Some((upper.strip_suffix(*end)?, *port)))?;
    let first = value.split(',').next()?;
    let mut address = Address {
        usual_ports: usual_ports(name),
        variable,
        is_part: first != value,
        ..parse(first)?
    };

    let port_name = format!("{start}{port_end}");
    let port = environment
        .iter()
        .find(|(other, _)| other.eq_ignore_ascii_case(&port_name));
    if address.port.is_none()
        && !port_end.is_empty()
        && let Some((other, port)) = port
        && let Ok(port) = port.parse::<u16>()
    {
        address.port = Some(port);
        address.port_variable = Some(other.clone());
    }
    Some(address)
}

/// Returns the first host and port in what follows the scheme of a URL; `None` if it could be a part of a password.
fn authority(rest: &str) -> Option<&str> {
    let (credentials, rest) = rest.rsplit_once('@').unwrap_or(("", rest));
    if credentials.contains(['?', ';']) {
        return None;
    }
    rest.split(['/', '?', ';', ',', ' ']).next()
}

/// Parses the form of libpq and of .NET: `host=db port=5432`, `Server=db;Port=5432`.
fn in_connection_string(value: &str) -> Option<Address> {
    let setting = |names: &[&str]| {
        let mut settings = value
            .split([';', ' '])
            .filter_map(|part| part.split_once('='));
        let (_, found) = settings.find(|(name, _)| {
            names
                .iter()
                .any(|candidate| name.eq_ignore_ascii_case(candidate))
        })?;
        Some(found.to_owned())
    };

    let host = setting(&["host", "server"])?.replace(',', ":");
    match setting(&["port"]) {
        Some(port) => parse(&format!("{host}:{port}")),
        None => parse(&host),
    }
}

/// Parses `HOST` or `HOST:PORT`.
fn parse(text: &str) -> Option<Address> {
    let (host, port) = match text.rsplit_once(':') {
        Some((host, port)) => (host, Some(port.parse::<u16>().ok()?)),
        None => (text, None),
    };
    let host = host.trim_matches(['[', ']']).to_ascii_lowercase();

    let is_name = (1..=253).contains(&host.len())
        && host
            .chars()
            .all(|character| character.is_ascii_alphanumeric() || "._-".contains(character))
        && !host.chars().all(|character| character.is_ascii_digit());
    (is_name || host == "::1").then(|| Address {
        host,
        port,
        ..Address::default()
    })
}

fn usual_ports(text: &str) -> &'static [u16] {
    let text = text.to_ascii_lowercase();
    let has_word = |start: &str| {
        text.split(|character: char| !character.is_ascii_alphanumeric())
            .any(|word| word.starts_with(start))
    };
    let backend = BACKENDS
        .into_iter()
        .find(|(starts, _)| starts.iter().any(|start| has_word(start)));
    backend.map(|(_, ports)| ports).unwrap_or_default()
}

// === impl Address ===

impl Address {
    pub fn is_loopback(&self) -> bool {
        LOOPBACK.contains(&self.host.as_str())
    }

    /// Whether the host is the container or, with Docker, the computer that runs it.
    pub fn is_local(&self) -> bool {
        self.is_loopback() || DOCKER_HOST.contains(&self.host.as_str())
    }

    /// Returns the ports that may be meant, the most likely one first.
    pub fn ports(&self) -> Vec<u16> {
        self.port
            .or(self.logged_port)
            .into_iter()
            .chain(self.usual_ports.iter().copied())
            .collect()
    }

    /// Whether a line of a log is about this address. Its host may be masked there, as a value of a Secret.
    pub fn is_named_in(&self, line: &str) -> bool {
        let has = |wanted: &str| {
            let mut words = line.split(|character: char| {
                !character.is_ascii_alphanumeric() && !"._-".contains(character)
            });
            words.any(|word| word.trim_end_matches('.').eq_ignore_ascii_case(wanted))
        };
        match self.port {
            Some(port) => has(&port.to_string()) || (!self.is_local() && has(&self.host)),
            None => has(&self.host) || self.usual_ports.iter().any(|port| has(&port.to_string())),
        }
    }

    /// Returns the lines of `environment` with this address, as they would be with a host and a port.
    pub fn lines(&self, host: &str, port: Option<u16>) -> Vec<String> {
        let Some(variable) = &self.variable else {
            return Vec::new();
        };
        let dots = if self.is_part { "..." } else { "" };
        match (port, &self.port_variable) {
            (Some(port), Some(other)) => {
                vec![format!("{variable}: {host}"), format!("{other}: {port}")]
            }
            (Some(port), None) => vec![format!("{variable}: {dots}{host}:{port}{dots}")],
            (None, _) => vec![format!("{variable}: {dots}{host}{dots}")],
        }
    }
}

impl fmt::Display for Address {
    fn fmt(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
        match self.port {
            Some(port) => write!(f, "{}:{port}", self.host),
            None => f.write_str(&self.host),
        }
    }
}

#[test]
fn variables_give_hosts_and_ports_but_no_passwords() {
    for (variables, expected) in [
        ("DB_HOST=localhost", "localhost"),
        ("PGHOST=db PGPORT=5433", "db:5433"),
        (
            "DATABASE_URL=postgres://shop:p@ss/word@127.0.0.1:5432/shop",
            "127.0.0.1:5432",
        ),
        ("JDBC=jdbc:mysql://DB/shop?ssl=false", "db"),
        (
            "ConnectionStrings__Main=Server=db,1433;Password=a",
            "db:1433",
        ),
        ("KAFKA_BROKERS=a:9092,b:9092", "a:9092"),
        ("DATABASE_URL=postgres://db/shop?password=a@b", ""),
        (
            "HOST=127.0.0.1 PUBLIC_URL=http://localhost DB_PASSWORD=localhost MODE=db",
            "",
        ),
    ] {
        let pairs = variables.split(' ').filter_map(|pair| pair.split_once('='));
        let environment: BTreeMap<String, String> = pairs
            .map(|(name, value)| (name.to_owned(), value.to_owned()))
            .collect();
        let found: Vec<String> = in_variables(&environment)
            .iter()
            .map(Address::to_string)
            .collect();
        assert_eq!(found.join(" "), expected, "{variables}");
    }
}
