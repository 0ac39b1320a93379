"""The log of a build outlives its pod."""
import json
import urllib.parse

from images import building

expected = 'a search finds the output of a build; that of a build with secrets only for a user who may get Secrets'


def search(t, *flags):
    query = urllib.parse.quote(json.dumps({'selector': 'orlop.dev/build', 'pattern': 'result-[0-9]'}))
    code, output, error = t.kubectl('get', '--raw', f'/api/v1/namespaces/{t.ns}/pods/-/log?search={query}', *flags)
    return output if code == 0 else error


def check(t):
    building.load(t)
    building.must(t, 'create', 'rolebinding', 'viewer', '--clusterrole=view', '--user=viewer')
    secret = building.folder(t, {'token': 'token-0123456789abcdef'}, 'private') + '/token'
    for number, flags in [(1, []), (2, ['--secret', 'id=token,src=' + secret])]:
        context = building.folder(t, {'Dockerfile': f'FROM base:1\nRUN echo result-$((0+{number}))\n'})
        status, output = building.build(t, context, *flags)
        t.want(status == 0, building.last(output))

    seen = search(t)
    t.want('result-1' in seen and 'result-2' in seen, seen)
    seen = search(t, '--as=viewer')
    t.want('result-1' in seen and 'result-2' not in seen and 'had secrets' in seen, seen)
    seen = search(t, '--as=stranger')
    t.want('forbidden' in seen.lower(), seen)
