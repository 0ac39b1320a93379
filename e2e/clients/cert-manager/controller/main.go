// Runs the controllers with which cert-manager gets a certificate for an Ingress from an ACME issuer.
//
// Its Go module has the controllers, but not the program that starts them.
package main

import (
	"context"
	"flag"
	"log"
	"time"

	"github.com/cert-manager/cert-manager/pkg/controller"
	_ "github.com/cert-manager/cert-manager/pkg/controller/acmechallenges"
	_ "github.com/cert-manager/cert-manager/pkg/controller/acmeorders"
	_ "github.com/cert-manager/cert-manager/pkg/controller/certificate-shim/ingresses"
	_ "github.com/cert-manager/cert-manager/pkg/controller/certificaterequests/acme"
	_ "github.com/cert-manager/cert-manager/pkg/controller/certificaterequests/approver"
	_ "github.com/cert-manager/cert-manager/pkg/controller/certificates/issuing"
	_ "github.com/cert-manager/cert-manager/pkg/controller/certificates/keymanager"
	_ "github.com/cert-manager/cert-manager/pkg/controller/certificates/readiness"
	_ "github.com/cert-manager/cert-manager/pkg/controller/certificates/requestmanager"
	_ "github.com/cert-manager/cert-manager/pkg/controller/certificates/trigger"
	_ "github.com/cert-manager/cert-manager/pkg/controller/clusterissuers"
	_ "github.com/cert-manager/cert-manager/pkg/issuer/acme"
	"k8s.io/apimachinery/pkg/api/resource"
)

func main() {
	var options controller.ContextOptions
	flag.StringVar(&options.Kubeconfig, "kubeconfig", "", "path of the kubeconfig")
	flag.StringVar(&options.HTTP01SolverImage, "solver-image", "", "image of the solver's pods")
	flag.Parse()
	options.ClusterResourceNamespace = "default"
	options.DefaultIssuerKind, options.DefaultIssuerGroup = "Issuer", "cert-manager.io"
	options.ACMEHTTP01SolverRunAsNonRoot = true
	options.HTTP01SolverResourceLimitsCPU = resource.MustParse("1")
	options.HTTP01SolverResourceLimitsMemory = resource.MustParse("64Mi")
	options.MaxConcurrentChallenges = 10
	options.DNS01CheckRetryPeriod = time.Second
	options.CertificateRequestMinimumBackoffDuration = time.Hour
	options.CertificateRequestMaximumBackoffDuration = time.Hour

	ctx := context.Background()
	factory := must(controller.NewContextFactory(ctx, options))
	stopped := make(chan error)
	var all []controller.Interface
	for _, create := range controller.Known() {
		all = append(all, must(create(factory)))
	}
	// The constructors have registered their informers.
	shared := must(factory.Build())
	shared.SharedInformerFactory.Start(ctx.Done())
	shared.KubeSharedInformerFactory.Start(ctx.Done())
	shared.HTTP01ResourceMetadataInformersFactory.Start(ctx.Done())
	for _, each := range all {
		go func() { stopped <- each.Run(1, ctx) }()
	}
	log.Fatalf("a controller has stopped: %v", <-stopped)
}

func must[T any](value T, err error) T {
	if err != nil {
		log.Fatal(err)
	}
	return value
}
