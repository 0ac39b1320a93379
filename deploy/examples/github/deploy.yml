# Copy this file to .github/workflows. docs/guides/deploy-from-ci.md explains it.
name: deploy

on:
  push:
    branches: [main]
    tags: ["v*"]
  pull_request:
    types: [opened, reopened, synchronize, closed]

permissions:
  contents: read

concurrency: deploy-${{ github.event.number || github.ref_type }}

jobs:
  deploy:
    # Pull requests from forks get no secrets.
    if: github.event_name == 'push' || github.event.pull_request.head.repo.full_name == github.repository
    runs-on: ubuntu-latest
    timeout-minutes: 30
    # Each environment has its own secret KUBECONFIG.
    environment: ${{ github.event.number && 'preview' || github.ref_type == 'tag' && 'production' || 'staging' }}
    env:
      PR: ${{ github.event.number }}
    steps:
      - uses: actions/checkout@v6
        if: github.event.action != 'closed'

      - name: Install the client and the login
        env:
          RELEASE: ${{ vars.ORLOP_RELEASE }}
          LOGIN: ${{ secrets.KUBECONFIG }}
        working-directory: ${{ runner.temp }}
        run: |
          curl -fsSLO "$RELEASE/install.sh"
          sh install.sh --bin-dir "$PWD/bin"
          echo "$PWD/bin" >> "$GITHUB_PATH"
          (umask 077 && printf '%s\n' "$LOGIN" > kubeconfig)
          echo "KUBECONFIG=$PWD/kubeconfig" >> "$GITHUB_ENV"

      - name: Deploy to production
        if: github.ref_type == 'tag'
        run: orlop deploy -p shop -n shop --host shop.example.com

      - name: Deploy to staging
        if: github.event_name == 'push' && github.ref_type == 'branch'
        run: orlop deploy -p shop -n shop-staging --host staging.shop.example.com

      - name: Deploy the preview
        if: github.event_name == 'pull_request' && github.event.action != 'closed'
        run: orlop deploy -p shop -n "shop-pr-$PR" --ttl 72h --host "pr-$PR.shop.example.com"

      - name: Delete the preview
        if: github.event.action == 'closed'
        run: orlop delete namespace "shop-pr-$PR" --ignore-not-found --wait=false
