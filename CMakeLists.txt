cmake_minimum_required(VERSION 3.26)
project(gala_mpi LANGUAGES C)

option(GALA_MPI_WERROR "Treat compiler warnings as errors" OFF)
option(GALA_MPI_SANITIZE "Build with the address and undefined-behaviour sanitizers" OFF)
if(NOT CMAKE_BUILD_TYPE)
  set(CMAKE_BUILD_TYPE Release)
endif()

if(NOT CMAKE_SYSTEM_NAME STREQUAL Linux)
  message(FATAL_ERROR " gala-mpi needs Linux, not ${CMAKE_SYSTEM_NAME}: use a container, a virtual machine or WSL 2")
endif()
include(src/flags.cmake)

set(THREADS_PREFER_PTHREAD_FLAG ON)
find_package(Threads REQUIRED)
find_package(Python 3.11 REQUIRED COMPONENTS Interpreter Development.SABIModule)

set(KERNELS centre.c checksum.c delta.c dense.c imagine.c kernels.c learn.c mix.c relay.c sac.c screens.c sparse.c
            wire.c)
list(TRANSFORM KERNELS PREPEND "${PROJECT_SOURCE_DIR}/src/")
file(GLOB OTHERS CONFIGURE_DEPENDS src/*.c)
list(REMOVE_ITEM OTHERS ${KERNELS})
Python_add_library(_native MODULE USE_SABI 3.11 WITH_SOABI ${OTHERS})
target_compile_definitions(_native PRIVATE COMPILER="${COMPILER}")
target_link_libraries(_native PRIVATE Threads::Threads m)

# The kernels for one instruction set. src/bind_build.c chooses among them on import.
function(add_kernels variant)
  add_library(${variant} OBJECT ${KERNELS})
  target_compile_definitions(${variant} PRIVATE VARIANT="${variant}")
  target_compile_options(${variant} PRIVATE ${ARGN})
  target_link_libraries(_native PRIVATE ${variant})
endfunction()

add_kernels(baseline)
if(X86_64)
  add_kernels(avx2 -mavx2 -mfma -mbmi -mbmi2)
  add_kernels(avx512 -mavx2 -mfma -mbmi -mbmi2 -mavx512f -mavx512bw -mavx512dq -mavx512vl -mprefer-vector-width=512)
endif()

install(TARGETS _native LIBRARY DESTINATION gala_mpi)
install(DIRECTORY jobs DESTINATION gala_mpi/templates)
