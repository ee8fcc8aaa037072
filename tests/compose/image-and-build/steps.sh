# Publishers ship both keys, and not always the sources.
set -eu

up
see "containers of an image that is there, with a build folder that is not" running app
