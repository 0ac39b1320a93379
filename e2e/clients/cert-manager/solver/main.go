// Runs cert-manager's server for one HTTP-01 challenge, with the arguments that its controller gives to the pod.
package main

import (
	"flag"
	"log"

	"github.com/cert-manager/cert-manager/pkg/issuer/acme/http/solver"
	"github.com/go-logr/logr"
)

func main() {
	var server solver.HTTP01Solver
	flag.IntVar(&server.ListenPort, "listen-port", 0, "port")
	flag.StringVar(&server.Domain, "domain", "", "hostname of the challenge")
	flag.StringVar(&server.Token, "token", "", "token of the challenge")
	flag.StringVar(&server.Key, "key", "", "response")
	flag.Parse()
	log.Fatal(server.Listen(logr.Discard()))
}
